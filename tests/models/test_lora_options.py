"""LoRA's variants, starting adapters, token rows and prequantized bases, against plain peft and transformers."""

import json
import math
import subprocess
import sys

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file

from support.families import tiny_checkpoint, tiny_model
from support.lora_runs import IDS, export, logits, run_settings, train, train_and_export
from support.mock_hub import NAME, mock_hub
from support.pretrained import tiny_chat_model, tiny_encoder, write_rows
from trainingkit.config.recipe import load_recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ModelError
from trainingkit.models.export import save_adapter
from trainingkit.models.lora import LoraSection, add_adapters
from trainingkit.models.quantization import QuantizedLinear
from trainingkit.trainer.setup.prepare_model import build_initial_model, ineffective_settings
from trainingkit.trainer.trained.load import load_trained
from trainingkit.trainer.trainer import Trainer

AUTO = transformers.AutoModelForCausalLM
END = 2
WIDE = {"hidden_size": 64, "intermediate_size": 128}


def initial_model(folder, base, *settings, **info):
    recipe = load_recipe("finetune", run_settings(folder, base, *settings))
    return build_initial_model(recipe, DataInfo("test", "language", "", "", 8, 8, **info))


def assert_same_logits(model, *others, ids=IDS, tolerance=1e-3):
    for other in others:
        torch.testing.assert_close(logits(other, ids), logits(model, ids), atol=tolerance, rtol=tolerance)


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """Return the folder of a tiny bf16 chat model."""
    return tiny_chat_model(tmp_path_factory.mktemp("base"), dtype=torch.bfloat16, **WIDE)


def test_dropout_rslora_and_dora_reach_peft_and_both_exports(tmp_path, base):
    model, adapter, merged = train_and_export(tmp_path, base, "lora.dropout=0.25", "lora.rslora=true", "lora.dora=true")
    layer = model.model.layers[0].mlp.up_proj
    assert (layer.lora_dropout["default"].p, layer.scaling["default"]) == (0.25, 16 / math.sqrt(8))
    row_norms = layer.base_layer.weight.norm(dim=1)
    assert (layer.lora_magnitude_vector["default"].weight - row_norms).abs().min() > 1e-2
    through_peft = peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32)
    assert_same_logits(model, through_peft, AUTO.from_pretrained(merged))


@pytest.mark.long
@pytest.mark.parametrize("family", ["llama", "gpt2"])
def test_dora_on_a_4_bit_base_matches_the_merged_export(tmp_path, family):
    base = tiny_checkpoint(tmp_path / "base", family, **({"n_embd": 64, "n_inner": 128} if family == "gpt2" else WIDE))
    train(tmp_path, base, "lora.dora=true", "model.quantization=nf4")
    assert_same_logits(load_trained(tmp_path / "run").model, AUTO.from_pretrained(export(tmp_path, merge=True)))


@pytest.mark.parametrize(
    ("setting", "warning"),
    [
        ("lora.dora=true", "lora.dora has no effect without lora.rank"),
        ("model.freeze=embed_tokens", "added tokens are not trained"),
    ],
)
def test_a_setting_that_cannot_take_effect_is_reported(tmp_path, base, setting, warning):
    model = initial_model(tmp_path, base, "lora.rank=0", setting, vocab_size=301, added_token_ids=(300,))
    (note,) = ineffective_settings(load_recipe("finetune", run_settings(tmp_path, base, "lora.rank=0", setting)), model)
    assert warning in note


def test_older_runs_keep_their_adapters_on_mamba_projections():
    names = {}
    for skip in (False, True):
        add_adapters(model := tiny_model("bamba"), LoraSection(skip_fused=skip))
        names[skip] = {name for name, _ in model.named_modules() if name.endswith("lora_A")}
    assert names[False] - names[True] == {"model.layers.0.mamba.out_proj.lora_A"}


def test_older_runs_load_multimodal_checkpoints_as_text_only_models(tmp_path):
    base = tiny_checkpoint(tmp_path / "base", "qwen3_5")
    assert type(initial_model(tmp_path, base, "model.whole_checkpoint=false")) is transformers.Qwen3_5ForCausalLM


@pytest.mark.long
def test_training_all_weights_leaves_the_vision_encoder_unchanged(tmp_path):
    base = tiny_checkpoint(tmp_path / "base", "mistral3")
    train(tmp_path, base, "lora.rank=0", "optimizer.weight_decay=0.1")
    before, after = (load_file(each / "model.safetensors") for each in (base, export(tmp_path, merge=False)))
    changed = {name for name in before if not before[name].equal(after[name])}
    assert changed == {name for name in before if "language_model" in name}


def foreign_adapter(folder, base, **options):
    """Save an adapter with random weights through peft alone, and return its model."""
    config = peft.LoraConfig(r=3, lora_alpha=5, target_modules=["q_proj", "up_proj"], task_type="CAUSAL_LM", **options)
    model = peft.get_peft_model(AUTO.from_pretrained(base, dtype=torch.float32), config)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(folder, save_embedding_layers=False)
    return model


@pytest.mark.parametrize(
    "options",
    [
        {"use_dora": True, "use_rslora": True, "rank_pattern": {"q_proj": 2}},
        {"modules_to_save": ["lm_head"], "layers_to_transform": [1]},
        {"trainable_token_indices": [7, 3]},
    ],
)
def test_training_starts_from_an_adapter_that_peft_saved(tmp_path, base, options):
    expected = foreign_adapter(tmp_path / "start", base, **options)
    model = initial_model(tmp_path, base, f"lora.adapter={tmp_path / 'start'}")
    assert_same_logits(expected, model)
    assert sum(p.numel() for p in model.parameters() if p.requires_grad) == expected.get_nb_trainable_parameters()[0]
    save_adapter(model, tmp_path / "again", base_name=str(base), revision=None)
    assert_same_logits(expected, peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "again", dtype=torch.float32))


def test_a_run_pins_an_adapter_from_the_hub_and_trains_it_further(tmp_path, base, monkeypatch):
    start = foreign_adapter(tmp_path / "start", base)
    with mock_hub(monkeypatch, tmp_path / "cache") as hub:
        commit = hub.publish(tmp_path / "start")
        model = train(tmp_path, base, f"lora.adapter={NAME}", "optimizer.lr=0.001")
        lora = load_trained(tmp_path / "run", deferred=True).recipe.lora
    assert (lora.adapter_revision, lora.rank, lora.alpha) == (commit, 3, 5)
    name = "model.layers.0.mlp.up_proj.lora_B.default.weight"
    first_adam_step = (model.get_parameter(name) - start.base_model.model.get_parameter(name)).abs().max().item()
    assert first_adam_step == pytest.approx(0.001, rel=0.01)


def test_classifier_adapter_restores_its_head(tmp_path):
    base = tiny_encoder(tmp_path / "base")
    task = {"classes": 3, "objective": "text_classification", "model_class": "AutoModelForSequenceClassification"}
    first = initial_model(tmp_path, base, "run.seed=1", **task)
    expected = logits(first)
    save_adapter(first, tmp_path / "start", base_name=str(base), revision=None)
    second = initial_model(tmp_path, base, "run.seed=2", f"lora.adapter={tmp_path / 'start'}", **task)
    torch.testing.assert_close(logits(second), expected)


@pytest.mark.parametrize(
    ("change", "setting", "message"),
    [
        ({"peft_type": "IA3"}, "lora.rank=8", "peft_type = 'IA3'"),
        ({"init_lora_weights": "pissa"}, "lora.rank=8", "pissa"),
        ({"r": 4}, "lora.rank=8", "does not fit this model"),
        ({"target_modules": ["q_proj"]}, "lora.rank=8", "no place for 4 tensors"),
        ({"target_modules": ["q_proj", "up_proj", "o_proj"]}, "lora.rank=8", "lacks 4 tensors"),
        ({}, "lora.rank=0", "the adapter's own layers"),
        ({}, "lora.adapter=/no/such/adapter", "not a complete peft adapter"),
    ],
)
def test_an_adapter_that_cannot_be_continued_is_refused(tmp_path, base, change, setting, message):
    foreign_adapter(tmp_path / "start", base)
    config = tmp_path / "start" / "adapter_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | change))
    with pytest.raises(ModelError, match=message):
        initial_model(tmp_path, base, f"lora.adapter={config.parent}", setting)


def untrained_end_of_turn(folder, **config):
    """Save a base model whose end-of-turn row nearly equals those of 20 unused tokens."""
    model = AUTO.from_pretrained(tiny_checkpoint(folder, "llama", **config))
    rows = model.get_output_embeddings().weight.data
    rows[300:] = rows[END] + 1e-3 * torch.randn_like(rows[300:])
    model.save_pretrained(folder)
    return folder


@pytest.mark.parametrize("tied", [True, pytest.param(False, marks=pytest.mark.long)])
def test_lora_teaches_a_base_model_the_end_of_turn_token(tmp_path, tied):
    base = untrained_end_of_turn(tmp_path / "base", tie_word_embeddings=tied)
    answer = [{"role": "user", "content": "Where"}, {"role": "assistant", "content": "It is"}]
    write_rows(tmp_path / "chats.jsonl", [{"messages": answer}] * 8)
    model, adapter, merged = train_and_export(tmp_path, base, "run.steps=20")
    ids = transformers.AutoTokenizer.from_pretrained(merged).apply_chat_template(answer, return_tensors="pt").input_ids
    assert ids[0, -2] == END
    assert logits(model, ids)[0, -3].softmax(0)[END] > 0.5  # A frozen row could not exceed 1 / 21.
    before, after = (AUTO.from_pretrained(each) for each in (base, merged))
    assert (before.lm_head.weight != after.lm_head.weight).any(1).nonzero().tolist() == [[END]]
    assert_same_logits(model, after, peft.AutoPeftModelForCausalLM.from_pretrained(adapter), ids=ids)


def test_head_is_not_wrapped_if_the_end_token_is_trained_or_train_tokens_is_off(tmp_path, base):
    assert type(initial_model(tmp_path, base, end_of_turn_id=END).lm_head) is torch.nn.Linear
    untrained = untrained_end_of_turn(tmp_path / "base")
    older = initial_model(tmp_path, untrained, "lora.train_tokens=false", end_of_turn_id=END)
    assert type(older.lm_head) is torch.nn.Linear


@pytest.mark.parametrize(
    ("tied", "rank"),
    [(False, 8), *(pytest.param(*case, marks=pytest.mark.long) for case in ((True, 8), (True, 0), (False, 0)))],
)
def test_added_tokens_are_trained_and_survive_resume_and_export(tmp_path, tied, rank):
    base = tiny_chat_model(tmp_path / "base", dtype=torch.bfloat16, tie_word_embeddings=tied)
    settings = ("data.added_tokens=parcel,shelf", f"lora.rank={rank}", "precision.compute=bf16")
    straight = train(tmp_path / "straight", base, *settings, "run.steps=2")
    train(tmp_path, base, *settings)
    model = train(tmp_path, base, *settings, "run.steps=2")
    assert logits(model).equal(logits(straight))

    merged = export(tmp_path, merge=True)
    before, after = (AUTO.from_pretrained(each, dtype=torch.float32) for each in (base, merged))
    size = before.config.vocab_size
    ids = transformers.AutoTokenizer.from_pretrained(merged)("parcel shelf", return_tensors="pt").input_ids
    assert {size, size + 1} <= set(ids[0].tolist()) and after.config.vocab_size == size + 2
    for layer in ("model.embed_tokens", "lm_head"):
        old, new = (each.get_submodule(layer).weight for each in (before, after))
        assert 0.01 < (new[size:] - old.mean(0)).abs().amax(1).min() < 0.05
        assert new[:size].equal(old) == bool(rank)
    assert_same_logits(model, after, ids=ids)
    if rank:
        adapter = export(tmp_path, merge=False)
        assert_same_logits(model, peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32), ids=ids)


@pytest.mark.parametrize("family", ["gemma4", "qwen3_5"])
def test_a_vision_language_model_grows_every_vocabulary_table(tmp_path, family):
    base = tiny_checkpoint(tmp_path / "base", family)
    model = initial_model(tmp_path, base, vocab_size=322, added_token_ids=(320, 321))
    ids = torch.tensor([[5, 320, 321, 9]])
    model(input_ids=ids, labels=ids).loss.backward()
    rows = [p for name, p in model.named_parameters() if "trainable_tokens" in name]
    assert len(rows) == 2 and all(each.grad.any() for each in rows)


NF4 = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}


@pytest.mark.parametrize(
    ("family", "options"),
    [
        ("llama", NF4 | {"llm_int8_skip_modules": ["lm_head", "o_proj"]}),
        pytest.param("gpt2", {"load_in_4bit": True}, marks=pytest.mark.long),
        pytest.param("llama", {"load_in_8bit": True}, marks=pytest.mark.long),
    ],
)
def test_a_bitsandbytes_checkpoint_keeps_quantized_values_for_training_and_exports(tmp_path, family, options):
    base = tiny_checkpoint(tmp_path / "base", family, **({"n_embd": 64, "n_inner": 128} if family == "gpt2" else WIDE))
    quantized = AUTO.from_pretrained(base, quantization_config=transformers.BitsAndBytesConfig(**options))
    quantized.save_pretrained(base)
    packed = {name: m for name, m in quantized.named_modules() if type(m).__name__ in ("Linear4bit", "Linear8bitLt")}
    values = {name: peft.utils.integrations.dequantize_module_weight(layer).float() for name, layer in packed.items()}

    _, _, merged = train_and_export(tmp_path, base)
    model = load_trained(tmp_path / "run").model
    for name, expected in values.items():
        layer = model.get_submodule(name).base_layer
        weight = layer.dequantize() if "load_in_4bit" in options else layer.weight.float()
        tolerance = 1e-6 if "load_in_4bit" in options else 2**-8
        torch.testing.assert_close(weight.T if family == "gpt2" else weight, expected, atol=0, rtol=tolerance)
    in_4_bits = {name for name, layer in model.named_modules() if isinstance(layer, QuantizedLinear)}
    assert in_4_bits == {f"{name}.base_layer" for name in packed if "load_in_4bit" in options}
    assert "quantization_config" not in json.loads((merged / "config.json").read_text())
    assert_same_logits(model.float(), AUTO.from_pretrained(merged))


def train_on_a_mesh(_context, base, folder, settings):
    Trainer("finetune", run_settings(folder, base, *settings)).fit()


@pytest.mark.long
def test_a_bitsandbytes_checkpoint_stays_in_4_bits_in_a_pipeline(tmp_path, pool):
    base = tiny_checkpoint(tmp_path / "base", "llama", **WIDE)
    options = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    AUTO.from_pretrained(base, quantization_config=options).save_pretrained(base)
    settings = ["optimizer.kind=sgd", "optimizer.lr=0.5", "sync.codec=none", "run.steps=2"]
    expected = train(tmp_path / "alone", base, *settings)
    run_settings(tmp_path, base)
    pool.run(train_on_a_mesh, 2, base, tmp_path, [*settings, "parallel.pipeline=2", "parallel.boundary=none"])
    model = load_trained(tmp_path / "run").model
    assert any(isinstance(layer, QuantizedLinear) for layer in model.modules())
    assert_same_logits(expected, model)


@pytest.mark.long
@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("layout", ["parallel.shard=2", "parallel.pipeline=2"])
def test_model_parallel_dora_with_added_tokens_matches_one_process(tmp_path, pool, layout, tied):
    base = tiny_chat_model(tmp_path / "base", dtype=torch.bfloat16, tie_word_embeddings=tied)
    settings = ["data.added_tokens=parcel", "lora.dora=true", "optimizer.kind=sgd", "optimizer.lr=0.5"]
    settings += ["sync.codec=none", "precision.frozen=checkpoint", "run.steps=2"]
    expected = train(tmp_path / "alone", base, *settings)
    mesh = [layout] if "shard" in layout else [layout, "parallel.micro_batches=2"]
    run_settings(tmp_path, base)
    pool.run(train_on_a_mesh, 2, base, tmp_path, settings + mesh)
    assert_same_logits(expected, load_trained(tmp_path / "run", deferred=True).model)


@pytest.mark.long
def test_adding_adapters_does_not_import_bitsandbytes():
    program = (
        "import sys, torch; from trainingkit.models.lora import LoraSection, add_adapters;"
        "add_adapters(torch.nn.Sequential(torch.nn.Linear(2, 2)), LoraSection()); print('bitsandbytes' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == "False"
