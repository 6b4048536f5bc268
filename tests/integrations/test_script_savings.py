"""Savings that were verified on two short samples give the plain Trainer's loss and gradient on other batches."""

from __future__ import annotations

import contextlib
import copy
import functools
from unittest import mock

import pytest
import torch
import transformers
import trl
from accelerate.state import AcceleratorState
from datasets import Dataset
from peft import LoraConfig, PromptTuningConfig, get_peft_model
from torch.utils._python_dispatch import TorchDispatchMode

from support.families import FAMILIES, tiny_model
from support.pretrained import chat, tiny_chat_model, tiny_encoder, tiny_image_model, tiny_seq2seq_model
from support.tensor_meter import TensorMeter
from trainingkit.config.sections import ScriptSection
from trainingkit.integrations.unchanged import savings as savings_module
from trainingkit.integrations.unchanged import savings_memory, user_code
from trainingkit.integrations.unchanged.savings import Savings
from trainingkit.kernels import layers as kernels

SHORT, LONG = (5, 8), (21, 4, 90, 13)
EXACT = {"unpad", "skip_recomputation", "fuse"}
LORA = {"target_modules": "all-linear", "task_type": "CAUSAL_LM"}


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(savings_module, "has_fast_bf16", lambda: True)  # Every CPU then keeps the script's autocast.
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


def tokens(lengths, *, left=False):
    """Return a padded batch whose samples share their first three tokens."""
    ids = torch.randint(5, 200, (len(lengths), max(lengths)))
    ids[:, :3] = ids[0, :3].clone()
    mask = torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]
    labels = ids.masked_fill(~mask | (torch.arange(max(lengths)) == 0), -100)
    batch = {"input_ids": ids * mask, "attention_mask": mask.long(), "labels": labels}
    shifts = [-length * left for length in lengths]
    return {name: torch.stack(list(map(torch.roll, rows, shifts, strict=False))) for name, rows in batch.items()}


def prepare(trainer):
    """Do to the model what `train` does before the first step."""
    if getattr(trainer.model, "supports_gradient_checkpointing", False):
        trainer.model.activation_checkpointing_enable()
    trainer.accelerator.prepare(trainer.model).train()
    trainer.current_gradient_accumulation_steps = 1
    return trainer


def plain_trainer(model, *, use_cpu=True, **options):
    return prepare(transformers.Trainer(model, transformers.TrainingArguments("out", use_cpu=use_cpu), **options))


def backward(trainer, batch):
    trainer.model.zero_grad()
    with torch.random.fork_rng(devices=[]):
        loss = trainer.compute_loss(trainer.model, {k: v.to(trainer.args.device) for k, v in batch.items()})
        loss.backward()
    return loss.detach()


def result(trainer, batch):
    loss = backward(trainer, batch)
    return loss, torch.cat([p.grad.flatten().float() for p in trainer.model.parameters() if p.grad is not None])


def used(savings):
    return {name for name in (*EXACT, "int8") if any(each.startswith(f"script.{name}:") for each in savings.describe())}


@contextlib.contextmanager
def verified(trainer, first, *later, tolerance=2e-4, **settings):
    """Verify on `first`, compare on the `later` batches, and check that nothing remains after `close`."""
    expected = [result(trainer, batch) for batch in later]
    state = {name: value.clone() for name, value in trainer.model.state_dict().items()}
    with contextlib.closing(Savings(trainer, ScriptSection(**settings))) as savings:
        savings.verify(lambda _: backward(trainer, first))
        torch.testing.assert_close(dict(trainer.model.state_dict()), state, rtol=0, atol=0)
        for batch, plain in zip(later, expected, strict=True):
            for actual, wanted in zip(result(trainer, batch), plain, strict=True):
                assert actual.dist(wanted) <= tolerance * wanted.norm(), savings.describe()
        yield savings
    for batch, plain in zip(later, expected, strict=True):
        torch.testing.assert_close(result(trainer, batch), plain, rtol=0, atol=0)


def mlp_tokens(trainer, batch):
    """Return the number of tokens in each call of a first MLP, in forward and backward."""
    counts = []
    with contextlib.ExitStack() as hooks:
        for model in filter(None, (trainer.model, getattr(trainer, "ref_model", None))):
            mlp = next(each for name, each in model.named_modules() if name.endswith("mlp"))
            hooks.enter_context(mlp.register_forward_pre_hook(lambda _, x: counts.append(x[0].shape[:-1].numel())))
        backward(trainer, batch)
    return counts


def trl_trainer(kind, folder, lora=LORA, **options):
    other = [{"role": "assistant", "content": "No."}]
    pairs = [{"prompt": chat(n)[:-1], "chosen": chat(n)[-1:], "rejected": other} for n in range(2, 8)]
    rows = Dataset.from_list([{"messages": chat(n)} for n in range(2, 8)] if kind == "SFT" else pairs)
    config = getattr(trl, f"{kind}Config")("out", **{"use_cpu": True, "bf16": False, **options})
    parts = {"args": config, "train_dataset": rows, "peft_config": lora and LoraConfig(**lora)}
    trainer = prepare(getattr(trl, f"{kind}Trainer")(str(tiny_chat_model(folder)), **parts))
    samples = list(trainer.train_dataset)
    return trainer, trainer.data_collator(samples[: 1 + (kind == "SFT")]), trainer.data_collator(samples[2:])


@pytest.mark.parametrize(
    ("kind", "lora", "options"),
    [
        ("SFT", LORA, {}),
        ("SFT", LORA, {"bf16": True}),
        ("SFT", LORA, {"bf16": True, "model_init_kwargs": {"dtype": "bfloat16"}}),
        ("DPO", LORA, {}),
        ("DPO", None, {}),
        ("Reward", None, {}),
    ],
)
def test_trl_trainers_compute_each_distinct_prefix_once(tmp_path, kind, lora, options):
    trainer, first, later = trl_trainer(kind, tmp_path, lora, **options)
    rows = [ids[mask == 1].tolist() for ids, mask in zip(later["input_ids"], later["attention_mask"], strict=True)]
    distinct = len({tuple(row[: end + 1]) for row in rows for end in range(len(row))})
    with verified(trainer, first, later, tolerance=0.1 if options else 2e-4) as savings:
        assert used(savings) == EXACT
        assert mlp_tokens(trainer, later) == [distinct] * (1 + (kind == "DPO"))
        trainer.model.eval()
        assert set(mlp_tokens(trainer, later)) == {distinct}
        trainer.model.train()


def matmul_dtypes(trainer, batch):
    """Return the dtypes of the operands of all matmuls in forward and backward."""
    dtypes = set()

    class Recorder(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            if operator.overloadpacket.__name__.rstrip("_") in ("mm", "addmm", "bmm"):
                dtypes.update(each.dtype for each in args if isinstance(each, torch.Tensor))
            return operator(*args, **(kwargs or {}))

    with Recorder():
        backward(trainer, batch)
    return dtypes


@pytest.mark.parametrize(("kind", "lora"), [("SFT", LORA), ("DPO", LORA), ("DPO", None)])
def test_a_cpu_without_bf16_gives_the_result_of_the_fp32_script(tmp_path, monkeypatch, kind, lora):
    monkeypatch.setattr(savings_module, "has_fast_bf16", lambda: False)
    trainer, first, later = trl_trainer(kind, tmp_path, lora, bf16=True)
    AcceleratorState._reset_state(reset_partial_state=True)
    oracle, _, _ = trl_trainer(kind, tmp_path, lora)
    oracle.model.load_state_dict(trainer.model.state_dict())

    with verified(trainer, first) as savings:
        assert used(savings) == EXACT
        assert savings.describe()[0].startswith("script.skip_slow_bf16: this CPU has no bf16 instructions")
        assert matmul_dtypes(trainer, later) == {torch.float32}
        for actual, wanted in zip(result(trainer, later), result(oracle, later), strict=True):
            assert actual.dist(wanted) <= 2e-4 * wanted.norm()
        assert not torch.is_autocast_enabled("cpu")
    assert torch.bfloat16 in matmul_dtypes(trainer, later)


@pytest.mark.parametrize(
    ("has_bf16", "settings", "dtype", "notice"),
    [
        (True, {}, "float32", None),
        (False, {"skip_slow_bf16": False}, "float32", None),
        (False, {}, "bfloat16", "script.skip_slow_bf16 is not used: some weights are not stored in fp32"),
    ],
)
def test_skip_slow_bf16_keeps_autocast_when_not_applicable(tmp_path, monkeypatch, has_bf16, settings, dtype, notice):
    monkeypatch.setattr(savings_module, "has_fast_bf16", lambda: has_bf16)
    trainer, first, later = trl_trainer("SFT", tmp_path, bf16=True, model_init_kwargs={"dtype": dtype})

    with verified(trainer, first, **settings) as savings:
        assert torch.bfloat16 in matmul_dtypes(trainer, later)
        text = "\n".join(savings.describe())
        if notice:
            assert notice in text and "set bf16=False and load the model in fp32" in text
        else:
            assert "skip_slow_bf16" not in text


@pytest.mark.parametrize(
    "family", [f if f in ("llama", "gpt2", "mixtral") else pytest.param(f, marks=pytest.mark.slow) for f in FAMILIES]
)
def test_families_keep_their_results_with_any_padding(family):
    model = tiny_model(family, **({"output_router_logits": True} if family == "mixtral" else {}))
    labeled_padding, holes = tokens(LONG), tokens(LONG)
    labeled_padding["labels"] = labeled_padding["input_ids"]
    holes["attention_mask"][:, 2] = 0
    after_padding = tokens(LONG, left=True)
    after_padding["labels"] = after_padding["input_ids"].masked_fill(after_padding["attention_mask"] == 0, -100)
    later = tokens(LONG), tokens(LONG, left=True), labeled_padding, holes, after_padding
    with verified(plain_trainer(model), tokens(SHORT), *later) as savings:
        assert "unpad" in used(savings), savings.describe()


@pytest.mark.parametrize("head", ["SequenceClassification", "MaskedLM", "Seq2SeqLM"])
def test_encoders_skip_padding(tmp_path, head):
    folder = (tiny_seq2seq_model if head == "Seq2SeqLM" else tiny_encoder)(tmp_path)
    model = getattr(transformers, f"AutoModelFor{head}").from_pretrained(folder)
    batches = [tokens(SHORT), tokens((21, 4, 60)), tokens((21, 4, 60), left=True)]
    if head == "SequenceClassification":
        batches = [each | {"labels": each["input_ids"][:, 3] % 2} for each in batches]
    with verified(plain_trainer(model), *batches) as savings:
        assert {"unpad", "skip_recomputation"} <= used(savings), savings.describe()


def test_images_only_skip_recomputation(tmp_path):
    model = transformers.AutoModelForImageClassification.from_pretrained(tiny_image_model(tmp_path))
    batches = [{"pixel_values": torch.randn(size, 3, 16, 16), "labels": torch.arange(size)} for size in (2, 5)]
    with verified(plain_trainer(model), *batches) as savings:
        assert used(savings) == {"skip_recomputation"}


def test_a_custom_module_is_left_alone_without_a_probe():
    savings = Savings(plain_trainer(torch.nn.Linear(2, 2)), ScriptSection(int8=True))
    savings.verify(lambda _: pytest.fail("There is nothing to check."))
    assert sum("is not used" in line for line in savings.describe()) == 4


def test_neftune_keeps_the_padding_that_scales_its_noise():
    args = transformers.TrainingArguments("out", use_cpu=True, neftune_noise_alpha=5.0)
    with verified(prepare(transformers.Trainer(tiny_model("llama"), args)), tokens(SHORT)) as savings:
        assert used(savings) == EXACT - {"unpad"}


def test_prompt_tuning_keeps_its_padding():
    model = get_peft_model(tiny_model("llama"), PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3))
    with verified(plain_trainer(model), tokens(SHORT), tokens(LONG)) as savings:
        assert used(savings) == EXACT - {"unpad"}


@pytest.mark.parametrize("lengths", [SHORT, (6, 6)])
def test_a_loss_that_reads_padding_keeps_it_even_if_the_first_batch_has_none(lengths):
    trainer = plain_trainer(tiny_model("llama"), compute_loss_func=lambda output, *_, **__: output.logits.exp().mean())
    with verified(trainer, tokens(lengths), later := tokens(LONG)) as savings:
        assert mlp_tokens(trainer, later) == [later["input_ids"].numel()]
        assert not any("padding is not computed" in line for line in savings.describe())


@pytest.mark.parametrize("scale", [1, 0])
def test_a_wrong_fusion_is_dropped_despite_zero_adapters_or_a_zero_loss(scale, monkeypatch):
    monkeypatch.setattr(user_code, "LIBRARIES", user_code.LIBRARIES | {__name__})  # User code is never fused.
    model = get_peft_model(tiny_model("llama"), LoraConfig(lora_alpha=64, **LORA))
    layer = model.get_base_model().model.layers[0].mlp.down_proj

    class Linear(type(layer)):
        def forward(self, x):
            output = super().forward(x)
            return output + 1e4 * (output - self.base_layer(x)).square()  # flat where B is zero

    layer.__class__ = Linear
    trainer = plain_trainer(model, compute_loss_func=lambda output, *_, **__: scale * output.logits[:, :4].exp().mean())
    with verified(trainer, tokens(SHORT), tokens(LONG)) as savings:
        assert used(savings) == EXACT - {"fuse"}
        assert "script.fuse is not used: it changes the first batch's" in savings.describe()[-1]


@pytest.mark.parametrize("change", ["hook", "patch", "wrapped class"])
def test_user_code_inside_the_backbone_turns_the_savings_off(change, monkeypatch):
    model = tiny_model("llama").bfloat16()
    mlp = model.model.layers[0].mlp
    original = type(mlp).forward
    if change == "hook":
        mlp.register_forward_hook(lambda _module, _inputs, output: output / output.shape[1])
    elif change == "patch":
        mlp.forward = lambda x: original(mlp, x) / x.shape[1]
    else:
        monkeypatch.setattr(type(mlp), "forward", functools.wraps(original)(lambda *x: original(*x) / x[1].shape[1]))
    with verified(plain_trainer(model), tokens(SHORT), tokens(LONG), tolerance=0) as savings:
        assert not used(savings)
        assert "own code or hook in model.model.layers.0.mlp" in savings.describe()[0]


def test_a_patched_function_of_the_library_turns_the_savings_off(monkeypatch):
    trainer = plain_trainer(tiny_model("llama"))
    monkeypatch.setattr(f"{type(trainer.model).__module__}.apply_rotary_pos_emb", lambda query, key, *_: (query, key))
    with verified(trainer, tokens(SHORT)) as savings:
        assert not used(savings)
        assert "self_attn" in savings.describe()[0]


def test_bf16_weights_are_checked_in_fp32(monkeypatch):
    model = tiny_model("llama").bfloat16()
    with verified(plain_trainer(model), tokens(SHORT)) as savings:
        assert used(savings) == EXACT

    # This change is smaller than the rounding errors of bf16.
    monkeypatch.setattr(user_code, "LIBRARIES", user_code.LIBRARIES | {__name__})
    model.model.norm.register_forward_hook(lambda _module, _inputs, output: output * (1 + 0.03 * len(output)))
    with verified(plain_trainer(model), tokens(SHORT)) as savings:
        assert used(savings) == EXACT - {"unpad"}


@pytest.mark.parametrize("left", [False, True])
def test_a_later_gradient_on_padding_ends_unpadding(left):
    weight = 0.0

    def compute_loss(output, labels, **_):
        return output.logits[labels != -100].exp().mean() + weight * output.logits.square().mean()

    trainer = plain_trainer(tiny_model("llama"), compute_loss_func=compute_loss)
    with verified(trainer, tokens(SHORT)) as savings:
        backward(trainer, tokens(LONG, left=left))
        assert savings.verify_step(has_other_results=False) and used(savings) == EXACT
        weight = 1e-6
        backward(trainer, tokens(LONG, left=left))
        assert not savings.verify_step(has_other_results=False) and used(savings) == EXACT - {"unpad"}


def test_a_callbacks_copy_of_the_model_computes_its_padding():
    class Copier(transformers.TrainerCallback):
        def on_step_end(self, *_, model, **__):
            self.model = copy.deepcopy(model)

    copier = Copier()
    trainer = plain_trainer(tiny_model("llama"), callbacks=[copier])
    trainer.remove_callback(transformers.ProgressCallback)
    batch = tokens(LONG)
    with verified(trainer, tokens(SHORT)):
        trainer.callback_handler.on_step_end(trainer.args, trainer.state, trainer.control)
        assert mlp_tokens(trainer, batch)[0] <= sum(LONG)
    assert copier.model.config._attn_implementation == trainer.model.config._attn_implementation
    torch.testing.assert_close(copier.model(**batch).logits, trainer.model(**batch).logits, rtol=1e-4, atol=1e-4)


def test_dropout_passes_the_check_and_stays_independent_between_samples():
    model = get_peft_model(tiny_model("llama", attention_dropout=0.3), LoraConfig(lora_dropout=0.2, **LORA))
    with verified(trainer := plain_trainer(model), tokens(SHORT)) as savings:
        assert used(savings) == EXACT and mlp_tokens(trainer, batch := tokens(LONG)) == [sum(LONG)]
        assert model(**batch).loss != model(**batch).loss


@pytest.mark.parametrize("name", sorted(EXACT))
def test_each_saving_can_be_turned_off(name):
    with verified(trainer := plain_trainer(tiny_model("llama")), tokens(SHORT), **{name: False}) as savings:
        counts = mlp_tokens(trainer, tokens(LONG))
        assert used(savings) == EXACT - {name} and len(counts) == 1 + (name == "skip_recomputation")
        assert (counts[0] == len(LONG) * max(LONG)) == (name == "unpad")


def test_generation_and_saved_files_are_unchanged(tmp_path):
    trainer, prompts = plain_trainer(model := tiny_model("llama")), tokens((9, 4, 6), left=True)
    del prompts["labels"]

    def outputs():
        model.save_pretrained(tmp_path / "saved")
        texts = [model.generate(**prompts, max_new_tokens=4, use_cache=cached).tolist() for cached in (True, False)]
        return texts, {path.name: path.read_bytes() for path in (tmp_path / "saved").iterdir()}

    expected = outputs()
    with verified(trainer, tokens(SHORT)):
        assert outputs() == expected


@pytest.mark.long_variants
@pytest.mark.parametrize("attention", ["sdpa", "eager"])
def test_a_long_row_is_recomputed_to_stay_within_memory(monkeypatch, attention):
    model = tiny_model("llama", num_hidden_layers=16, max_position_embeddings=512)
    model.set_attn_implementation(attention)
    trainer, long = plain_trainer(get_peft_model(model, LoraConfig(r=1, **LORA))), tokens((400, 380))
    with verified(trainer, tokens(SHORT)), TensorMeter() as unlimited:
        backward(trainer, long)
    meter, limit = TensorMeter(), 0.7 * unlimited.peak_bytes()
    monkeypatch.setattr(savings_memory, "available_memory", lambda: limit - meter.live_bytes())
    with verified(trainer, tokens(SHORT)) as savings:
        with meter:
            backward(trainer, long)
        assert meter.peak_bytes() < limit and len(mlp_tokens(trainer, tokens(SHORT))) == 1
        assert savings.reduce_memory() and not savings.reduce_memory()
        assert len(mlp_tokens(trainer, tokens(SHORT))) == 2


@pytest.mark.long
@pytest.mark.parametrize("kind", ["SFT", "DPO"])
def test_int8_is_close_but_not_exact(tmp_path, kind):
    trainer, first, later = trl_trainer(kind, tmp_path)
    _, exact = result(trainer, later)
    with verified(trainer, first, later, tolerance=0.3, int8=True) as savings:
        assert used(savings) == EXACT | {"int8"}, savings.describe()
        _, before = result(trainer, later)
        trainer.state.global_step = 8
        assert 1e-3 < result(trainer, later)[1].dist(before) / exact.norm() < 0.3  # quantized again


@pytest.mark.gpu
def test_a_gpu_runs_one_packed_row():
    trainer = plain_trainer(get_peft_model(tiny_model("llama"), LoraConfig(**LORA)), use_cpu=False)
    with verified(trainer, tokens(SHORT), later := tokens(LONG, left=True)) as savings:
        assert trainer.model.device.type == "cuda" and used(savings) == EXACT, savings.describe()
        assert mlp_tokens(trainer, later) == [sum(LONG)]


@pytest.mark.skipif(not kernels.has_avx2(), reason="needs AVX2")
@pytest.mark.parametrize("left", [False, True])
def test_an_fp32_script_runs_attention_in_numba(monkeypatch, left):
    attention = mock.Mock(wraps=kernels.causal_attention)
    monkeypatch.setattr(kernels, "MIN_WIDTH", 0)
    monkeypatch.setattr(kernels, "causal_attention", attention)
    trainer = plain_trainer(tiny_model("llama", head_dim=32))
    first, later = tokens([9, 20], left=left), tokens([40, 7, 12], left=left)
    with verified(trainer, first, later) as savings:
        assert used(savings) >= {"unpad", "fuse"}
        attention.reset_mock()
        backward(trainer, later)
        assert attention.called
