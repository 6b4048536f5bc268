"""A recipe packs, fuses and evaluates as its settings say, and tells the user."""

import json

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model

import trainingkit
from support.families import tiny_checkpoint, tiny_model
from support.pretrained import write_chats
from trainingkit.config.recipe import read_recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ModelError
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.batch import eval_batches
from trainingkit.models import fused as norm
from trainingkit.models import fused_linear
from trainingkit.models.fused import COMPILED, FUSED, REFERENCE, find_fusions
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks
from trainingkit.precision.build import build_compute
from trainingkit.precision.section import PrecisionSection
from trainingkit.trainer.evaluate import eval_limit
from trainingkit.trainer.setup import packing_and_fusion
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.trained.export import export_model
from trainingkit.trainer.trained.load import load_trained
from trainingkit.trainer.tuning import block_trial


class Observer(trainingkit.Callback):
    """Records a run's losses, evaluation metrics and event texts."""

    def __init__(self):
        self.losses, self.evaluations, self.events = [], {}, {}

    def on_step_end(self, kit, metrics):
        self.losses.append(metrics.loss)

    def on_eval(self, kit, result):
        self.evaluations[result.step] = result.metrics

    def on_event(self, kit, event):
        self.events[event.event] = event.text


@pytest.fixture
def train(tmp_path):
    """Return a function that fine-tunes a tiny model for three steps and returns its `Observer`."""

    def run(name, *overrides, family="llama"):
        model = tmp_path / family if (tmp_path / family).exists() else tiny_checkpoint(tmp_path / family, family)
        settings = [f"model.path={model}", f"data.path={write_chats(tmp_path / 'chats.jsonl', 100)}", "run.steps=3"]
        settings += [f"run.folder={tmp_path / name}", "precision.compute=fp32", "optimizer.lr=0.01", *overrides]
        seen = Observer()
        trainer = trainingkit.Trainer("finetune", settings, run=RunFolder(tmp_path / name), callbacks=[seen])
        trainer.fit()
        seen.recipe = trainer.recipe
        return seen

    return run


def test_default_packing_and_fusion_match_padded_batches_and_are_reported(train):
    plain = train("plain", "batch.packing=off", "run.fused_kernels=off")
    fast, ordered = train("fast", "memory.chunked_loss=on"), train("sorted", "batch.packing=sort")
    for run in (fast, ordered):
        assert run.losses == pytest.approx(plain.losses, rel=1e-4)
        assert run.evaluations[3] == pytest.approx(plain.evaluations[3], rel=1e-4)
    assert not plain.events.keys() & {"packing", "fused_kernels"}
    assert fast.events["packing"].startswith("Samples are packed")
    assert (
        fast.events["fused_kernels"]
        == "Fused kernels: LoRA, merged projections, gated MLP, RMSNorm, rotary embeddings."
    )
    assert ordered.events["packing"] == "Samples are sorted by length to avoid padding."


def test_adapters_that_cannot_be_fused_are_reported(train):
    assert "LoRA is not fused" in train("run", "lora.dora=true").events["fused_kernels"]


@pytest.mark.long
def test_fused_qlora_with_dropout_resumes_bitwise(train, tmp_path):
    tiny_checkpoint(tmp_path / "llama", "llama", hidden_size=64, intermediate_size=64)
    settings = ["lora.dropout=0.2", "model.quantization=nf4", "schedule.kind=constant", "schedule.warmup_share=0"]
    settings += ["eval.answers=0", "parallel.recompute=full"]
    whole, first = train("whole", *settings), train("resumed", *settings, "run.steps=1")
    assert whole.events["fused_kernels"].startswith("Fused kernels: LoRA, merged projections, gated MLP")
    assert first.losses + train("resumed", *settings).losses == whole.losses


def test_settings_without_effect_are_reported_on_screen(train, capsys):
    train("full", "lora.rank=0", "lora.dropout=0.1")
    assert "lora.dropout has no effect without lora.rank" in capsys.readouterr().out
    train("lora", "lora.train_tokens=false", "data.added_tokens=<order>")
    assert "added tokens are not trained, because lora.train_tokens is false" in capsys.readouterr().out


def test_an_adapter_needs_the_tokens_that_it_was_trained_with(train, tmp_path):
    train("first", "data.added_tokens=<order>")
    (tmp_path / "adapter").mkdir()
    trained = load_trained(tmp_path / "first", deferred=True)
    export_model(trained, tmp_path / "adapter", merge=False, dtype="auto", notify=print)
    assert train("same", f"lora.adapter={tmp_path / 'adapter'}", "data.added_tokens=<order>").losses
    for name, settings in (("none", ()), ("other", ("data.added_tokens=<new>",))):
        with pytest.raises(ModelError, match="<order>"):
            train(name, f"lora.adapter={tmp_path / 'adapter'}", *settings)


def test_partial_rotary_embeddings_are_fused():
    (layers,) = [each for each in find_fusions(tiny_model("glm4_moe")) if each.name == "rotary embeddings"]
    fused, reference = (layers.trial(name, 8, torch.device("cpu")).forward() for name in (FUSED, REFERENCE))
    torch.testing.assert_close(fused, reference)
    assert fused[0].grad_fn.next_functions[0][0].name() == "_FusedRotaryBackward"


def test_packing_self_check_upcasts_moe_experts_one_layer_at_a_time():
    model, seen = tiny_model("qwen3_moe").bfloat16(), []
    experts = [layer.mlp.experts for layer in model.model.layers]
    with torch.no_grad(), packing_and_fusion._in_fp32(model):
        for each in experts:
            each.register_forward_pre_hook(lambda *_: seen.append([own.down_proj.dtype for own in experts]))
        model(torch.tensor([[1, 2, 3]]))
    assert seen == [[torch.float32, torch.bfloat16], [torch.bfloat16, torch.float32]]


def test_a_model_that_cannot_be_packed_gives_the_reason(train):
    assert "recurrent or convolutional layers" in train("run", family="lfm2").events["packing"]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("setting", "steps"), [((), [1, 3]), (("eval.first_step=0",), [0, 3]), (("eval.first_step=off",), [3])]
)
def test_initial_evaluation_follows_the_recipe(train, tmp_path, setting, steps):
    assert list(train("run", *setting).evaluations) == steps
    assert [path.name for path in (tmp_path / "run" / "snapshots").glob("step-*")] == ["step-00000003"]


@pytest.mark.long_variants
@pytest.mark.parametrize("chunked", ["on", "off"])
@pytest.mark.parametrize("fused", ["on", "off"])
def test_token_accuracy_is_the_share_of_answer_tokens_with_the_top_logit(train, tmp_path, chunked, fused):
    settings = ["lora.rank=0", "eval.samples=0", f"memory.chunked_loss={chunked}", f"run.fused_kernels={fused}"]
    run = train("run", *settings, "run.steps=6")
    model = tiny_model("llama").eval()
    model.load_state_dict(load_trained(tmp_path / "run").model.state_dict())
    batch = next(eval_batches(open_data(run.recipe).validation, 100))
    labels = batch.pop("labels")[:, 1:]
    hits = (model(**batch).logits[:, :-1].argmax(-1) == labels)[labels != -100]
    assert 0 < run.evaluations[6]["token_accuracy"] == pytest.approx(hits.float().mean().item())


@pytest.mark.parametrize("samples", [200, 1000, 100_000])
@pytest.mark.parametrize("epochs", [1, 3])
def test_automatic_evaluation_takes_at_most_a_twentieth_of_the_run(samples, epochs):
    recipe = read_recipe("finetune", [f"run.epochs={epochs}"])
    info = DataInfo("chats", "language", "", "", samples, samples, seq_len=700)
    limit = eval_limit(recipe, info, torch.nn.Linear(10_000, 13_500, device="meta"))
    assert eval_limit(recipe, info, torch.nn.Linear(100, 100)) == 128
    evaluations = 2 + samples * epochs // 16 // 50
    assert 0.03 < limit * evaluations / 2 / (samples * epochs) <= 0.05


def test_inaccurate_fused_kernel_is_not_used(train, monkeypatch):
    monkeypatch.setattr(norm, "_weight_offset", lambda _module: 0.5)
    assert train("run").events["fused_kernels"].endswith("Not fused, as slower or inexact here: RMSNorm.")


def test_kernel_choices_are_cached_and_preserved_on_resume(train, tmp_path, monkeypatch):
    monkeypatch.setattr(packing_and_fusion, "MIN_TIMED_PARAMETERS", 0)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(block_trial, "median_speedup", lambda measure: measure() and 1.0)  # A tie times each layer.
    train("run")
    stored = tmp_path / "run" / "choices.json"
    for path in (stored, tmp_path / "cache" / "trainingkit" / "tuning" / "choices.json"):
        choices = json.loads(path.read_text())
        assert {row["winner"]["choice"] for row in choices.values()} >= {"LoRA", "gated MLP", "RMSNorm", "attention"}
        assert not any(row["winner"]["refused"] for row in choices.values())
    choices = json.loads(stored.read_text())
    for row in choices.values():
        row["winner"]["taken"] = REFERENCE
    stored.write_text(json.dumps(choices))
    assert train("run", "run.steps=4").events["fused_kernels"].startswith("Not fused")


@pytest.mark.long
def test_the_elementwise_parts_compile_to_one_graph_each(monkeypatch):
    def compiled(function):
        return torch.compile(function, dynamic=True, fullgraph=True, backend="aot_eager")

    monkeypatch.setattr(fused_linear, "_compile", compiled)
    for layers in find_fusions(tiny_model("llama")):
        results = []
        for implementation in (COMPILED, REFERENCE):
            trial = layers.trial(implementation, 8, torch.device("cpu"))
            outputs = trial.forward()
            results.append([*outputs, *torch.autograd.grad(outputs, trial.leaves, [each.detach() for each in outputs])])
        torch.testing.assert_close(*results, rtol=1e-4, atol=1e-4)


def test_norms_of_each_width_are_timed_separately():
    fusions = find_fusions(tiny_model("qwen3", hidden_size=32, head_dim=8))
    assert [each.width for each in fusions if each.name == "RMSNorm"] == [8, 32]


@pytest.mark.parametrize("checkpointing", ["none", "full"])
def test_precision_statistics_match_for_fused_and_unfused_layers(checkpointing):
    def measure(implementation, checkpointing):
        """Run a LoRA model with these fused kernels, and return the statistics that mixed precision collects."""
        torch.manual_seed(0)
        adapters = LoraConfig(r=8, target_modules=".*(up|down|o)_proj", init_lora_weights=False)
        model, statistics = inject_adapter_in_model(adapters, tiny_model("llama")), []
        model.enable_input_require_grads()
        checkpoint_blocks(model, model.model.layers, checkpointing)
        for layers in find_fusions(model):
            layers.install(implementation)
        collectives = {"max_reduce": lambda own: statistics.extend(own) or own, "gather": lambda own: [own]}
        compute = build_compute(PrecisionSection(), "bf16", torch.device("cpu"), model, **collectives)
        tokens = torch.arange(1, 65)[None]
        model(input_ids=tokens, labels=tokens).loss.backward()  # Without autocast, both forms see the same operands.
        compute.after_step(1.0, committed=True)
        return torch.tensor(statistics)

    expected = measure(REFERENCE, "none")
    assert expected.isfinite().all()
    torch.testing.assert_close(measure(FUSED, checkpointing), expected, rtol=0.1, atol=0)
