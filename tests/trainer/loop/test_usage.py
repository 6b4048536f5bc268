"""A run's summary of its device, precision and speed-ups agrees with independently counted calls."""

import contextlib
import random
import sys
from collections import Counter, defaultdict

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import trainingkit
from ranks.cli import run_cli
from support.families import tiny_checkpoint
from support.pretrained import write_chats
from trainingkit.config.recipe import bundled_recipes
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.rundata import read_run
from trainingkit.trainer.callbacks import Callback
from trainingkit.trainer.trainer import Trainer
from trainingkit.trainer.tuning import choose, compiled_forward
from trainingkit.trainer.tuning.kinds import compiled_blocks

FUNCTIONS = {
    "LoRA": "_join",
    "merged projections": "_Precomputed.__call__",
    "gated MLP": "_gated_product",
    "RMSNorm": "_FusedNorm.forward",
    "rotary embeddings": "_FusedRotary.forward",
}
"""For each fused kernel, a function that only it calls."""
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
MAIN_RECIPES = ("finetune", "pretrain", "default")
GPUS = {"7.5": "fp16 with loss scaling", "8.9": "bf16"}
TINY = ("model.layers=1", "model.hidden=48", "model.feed_forward=64", "data.kind=text", "batch.size=2")


class Probe(TorchDispatchMode):
    """Counts Python functions by name, and the work of the model's matmuls by device and dtype."""

    def __init__(self):
        super().__init__()
        self.functions, self.matmuls = Counter(), Counter()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func.overloadpacket.__name__ in ("mm", "addmm") and not self.functions["apply_update"]:
            self.matmuls[args[1].device.type, args[1].dtype] += args[-2].numel() * args[-1].shape[1]
        return func(*args, **(kwargs or {}))

    def count(self, frame, event, _argument):
        if event == "call":
            self.functions[frame.f_code.co_qualname] += 1


class Observer(Callback):
    """Collects the texts of the summary and of later fallbacks, and calls `before[step]` before that step."""

    def __init__(self, before=None):
        self.texts, self.losses, self._before = [], [], before or {}

    def on_step_end(self, kit, metrics):
        self.losses.append(metrics.loss)
        self._before.get(metrics.step + 1, lambda _: None)(kit)

    def on_event(self, kit, event):
        self.texts += [event.text] * (event.event == "usage")


def settings_of(recipe, folder):
    """Return the settings of a tiny run of a bundled recipe."""
    common = [f"run.folder={folder / 'run'}", "run.steps=4", "workers=1", "run.threads=1", "eval.samples=2"]
    if recipe == "finetune":
        model, data = tiny_checkpoint(folder / "base", "qwen3", dtype=torch.bfloat16), folder / "chats.jsonl"
        return [*common, f"model.path={model}", f"data.path={write_chats(data, 40)}", "eval.answers=0"]
    words = random.Random(0).choices([f"w{number}" for number in range(50)], k=8000)
    (folder / "corpus").mkdir()
    for number in range(20):
        (folder / f"corpus/{number}.txt").write_text(" ".join(words[number::20]))
    common += [f"data.path={folder / 'corpus'}", "data.seq_len=16"]
    return [*common, *(("pretrain.size=150K", "batch.global=4") if recipe in ("pretrain", "cluster") else TINY)]


def check_summary(folder, recipe, *settings, device="cpu"):
    """Train for four steps, compare the summary with the calls of the last one, and return it."""
    probe = Probe()
    with contextlib.ExitStack() as probing:

        def start_probe(_kit):
            probing.enter_context(probe)
            probing.callback(sys.setprofile, None)
            sys.setprofile(probe.count)

        observer = Observer({4: start_probe, 5: lambda _: probing.close()})
        Trainer(recipe, [*settings_of(recipe, folder), *settings], callbacks=[observer]).fit()
    uses, calls = read_run(RunFolder(folder / "run")).uses, probe.functions
    (summary,) = observer.texts
    assert summary.splitlines()[1:] == [f"  {name}: {text}." for name, text in uses.items()]
    assert set(probe.matmuls) == {(device, dtype) for name, dtype in DTYPES.items() if name in uses["Precision"]}
    assert ("cuda" in uses["Device"]) == (device == "cuda")
    assert set(uses["Fused kernels"].split(", ")) & FUNCTIONS.keys() == {n for n in FUNCTIONS if calls[FUNCTIONS[n]]}
    executed = {
        "Packing": calls["PaddingRemover._run_packed"],
        "Flash attention on packed rows": calls["_varlen"],
        "Chunked loss": calls["OnePassLogProbabilities.forward"] + calls["SlicedLogProbabilities.forward"],
        "int8 matmuls": calls["Int8Copy.multiply"],
        "torch.compile": calls["CompiledForward._run_compiled"],
    }
    for name, count in executed.items():
        assert uses.get(name, "off, because").startswith("on" if count else "off, because"), (name, uses)
    assert ("its gradient" in uses["Chunked loss"]) == bool(calls["OnePassLogProbabilities.forward"])
    assert ("Samples are sorted" in uses["Packing"]) == bool(calls["PaddingRemover._run_sorted"])
    assert not calls["Tally.hit"], "later steps do not count"
    return uses


@pytest.mark.long_variants
@pytest.mark.parametrize("recipe", sorted(bundled_recipes(), key=lambda name: name != "finetune"))
def test_summary_matches_the_calls_on_a_cpu(tmp_path, recipe):
    check_summary(tmp_path, recipe)


@pytest.mark.gpu(1, simulated=True)
@pytest.mark.parametrize("capability", GPUS)
@pytest.mark.parametrize(
    "recipe", [pytest.param(name, marks=() if name in MAIN_RECIPES else pytest.mark.slow) for name in bundled_recipes()]
)
def test_summary_matches_the_calls_on_a_gpu(tmp_path, monkeypatch, recipe, capability):
    monkeypatch.setenv("SIMULATED_CUDA_CAPABILITY", capability)
    uses = check_summary(tmp_path, recipe, "memory.chunked_loss=on", "run.device=auto", device="cuda")
    starts_from_fp32 = (recipe, capability) == ("wan-10mbit", "7.5")  # Its local steps cannot be repeated.
    assert uses["Precision"].startswith("fp32") if starts_from_fp32 else uses["Precision"] == GPUS[capability]
    assert "Not fused" not in uses


@pytest.mark.long
@pytest.mark.parametrize(
    ("setting", "name", "text"),
    [
        ("batch.packing=sort", "Packing", "because batch.packing is 'sort'"),
        ("lora.dora=true", "Not fused", "LoRA, because it needs linear layers without DoRA"),
        ("parallel.recompute=selective", "Fused kernels", "LoRA"),
        ("precision.frozen=int8", "int8 matmuls", "on"),
    ],
)
def test_summary_follows_the_settings(tmp_path, setting, name, text):
    assert text in check_summary(tmp_path, "finetune", setting)[name]


def pin_layer(name):
    return lambda kit: kit.loop.state.compute.pin_to_fp32(
        [each for each, _ in kit.model.named_modules() if each.endswith(name)]
    )


@pytest.mark.long
def test_a_later_fallback_is_announced_once_and_shown_by_status_and_the_report(tmp_path, capsys):
    observer = Observer({3: pin_layer("layers.0.self_attn.q_proj.base_layer")})
    trainingkit.Trainer("finetune", settings_of("finetune", tmp_path), callbacks=[observer]).fit()
    screen = capsys.readouterr().out
    assert [screen.count(text) for text in ("ran with:", "Fused kernels:", "Samples are packed")] == [1, 1, 1]
    assert screen.count("Note: step 3 did not always use merged projections, LoRA, because a layer has") == 1
    assert len(observer.texts) == 2
    status = run_cli(["status", str(tmp_path / "run")], cwd=tmp_path).stdout
    for shown in (status, RunFolder(tmp_path / "run").report.read_text()):
        assert "LoRA (partly), merged projections (partly), gated MLP" in shown and "fp32" in shown


@pytest.fixture
def graph_runs(monkeypatch):
    """Replace Inductor by a backend that guards on the number of rows, as Inductor does, and count its runs by size."""
    runs = Counter()

    def backend(graph, _inputs):
        for value in (node.meta["example_value"] for node in graph.graph.find_nodes(op="placeholder")):
            if torch.is_tensor(value) and value.dim() == 3 and value.requires_grad:
                bool(value.shape[0] * value.shape[1] >= 100)
        return lambda *inputs: runs.update(["all"]) or graph(*inputs)

    torch.compiler.reset()
    monkeypatch.setenv("CXX", sys.executable)
    monkeypatch.setattr(compiled_forward, "BACKEND", backend)
    yield runs
    torch.compiler.reset()


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # Dynamo hides this warning unless it is an error
@pytest.mark.parametrize("limit", [8, 1])
def test_tuned_blocks_run_compiled_or_fused_on_another_batch_size(tmp_path, monkeypatch, graph_runs, limit):
    monkeypatch.setattr(choose, "MIN_MICRO_BATCHES", 0)
    monkeypatch.setattr(compiled_blocks, "MIN_TRIAL_RUN_S", 0.0)
    monkeypatch.setattr("trainingkit.tuning.select_fastest", lambda *_: compiled_blocks.COMPILED)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    runs = defaultdict(int)
    observer = Observer({step: lambda _, step=step: runs.update({step: graph_runs["all"]}) for step in (4, 5)})
    settings = [*settings_of("pretrain", tmp_path), "batch.global=16", "precision.compute=fp32"]
    monkeypatch.setattr("trainingkit.compat.dynamo.MAX_BLOCK_GRAPHS", limit)
    Trainer("pretrain", settings, callbacks=[observer]).fit()
    uses, is_compiled = read_run(RunFolder(tmp_path / "run")).uses, runs[5] > runs[4]
    assert is_compiled == (limit == 8) == (uses["torch.compile"] == "on") != ("gated MLP" in uses["Fused kernels"])
    assert is_compiled or "more variants of the code than it compiles" in observer.texts[0]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:The .grad attribute")
def test_only_the_block_with_a_pinned_layer_changes_from_compiled_to_fused(tmp_path, graph_runs):
    def pin_and_record(kit):
        pin_layer("layers.1.self_attn.o_proj")(kit)
        graph_runs.clear()

    def record_fused_blocks(kit):
        fused.extend("forward" in vars(block.mlp) for block in kit.model.model.layers)

    fused, observer = [], Observer({3: pin_and_record, 5: record_fused_blocks})
    settings = [*settings_of("pretrain", tmp_path), "precision.compute=fp32", "run.compile=on"]
    Trainer("pretrain", settings, callbacks=[observer]).fit()
    assert [index for index, each in enumerate(fused) if each] == [1] and graph_runs["all"] == 2 * (len(fused) - 1)
    summary, note = observer.texts
    assert "torch.compile: on." in summary and "step 3" in note and "so those passes use fused kernels" in note


def test_a_failing_compiler_leaves_a_block_working():
    def fail(_graph, _inputs):
        raise OSError("no space left on device")

    block, x = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh()), torch.randn(3, 4)
    expected = block(x)
    (wrapper,) = compiled_forward.compile_blocks([block], backend=fail)
    assert torch.equal(block(x), expected) and torch.equal(block(x), expected)
    assert wrapper.code.failure == "the compiler raised OSError"
