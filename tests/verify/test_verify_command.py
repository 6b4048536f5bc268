"""`trainingkit verify` passes correct models, names what is wrong in others, and admits what it cannot compare."""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path

import pytest

from ranks import until
from ranks.cli import orphans, run_cli, start_cli
from trainingkit.config.recipe import load_recipe
from trainingkit.verify import preflight
from trainingkit.verify.reference import Reference
from trainingkit.verify.result import CannotVerify
from trainingkit.verify.run import exact_recipe

MODELS = Path(__file__).with_name("verify_models.py")
RECIPE = f"""
workers = 2
run = {{ epochs = 50, folder = "real-run", device = "cpu" }}
model = {{ kind = "python", ref = "{MODELS}:Classifier" }}
data = {{ kind = "python", ref = "{MODELS}:points" }}
batch.size = 4
step.clip_norm = 0.1
sync.codec = "none"
precision.compute = "fp32"
"""
# A forked command may inherit a cached temporary folder and would then ignore TMPDIR.
MAIN = """
import os, tempfile
from trainingkit.cli import main
tempfile.tempdir = os.environ["TMPDIR"] = os.path.abspath("tmp")
main()
"""
DECODER = (f"model.ref={MODELS}:decoder", f"data.ref={MODELS}:tokens")
slow = pytest.mark.slow


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a project folder with a recipe, an entry script and an empty `tmp` folder."""
    (tmp_path / "my.toml").write_text(RECIPE)
    (tmp_path / "main.py").write_text(MAIN)
    (tmp_path / "tmp").mkdir()
    return tmp_path


def find_leftover_files(folder: Path) -> set[str]:
    names = {path.name for path in (*folder.iterdir(), *(folder / "tmp").iterdir())}
    return {name for name in names if not name.startswith("torchinductor")} - {
        "my.toml",
        "main.py",
        "tmp",
        "result.json",
    }


def verify(folder: Path, *settings: str, code: int, steps: int = 3) -> tuple[dict, str]:
    """Run `trainingkit verify`, check its exit code and cleanup, and return its JSON result and output."""
    arguments = ["verify", "my.toml", "--json=result.json", f"--steps={steps}", *(f"--set={each}" for each in settings)]
    done = run_cli(arguments, cwd=folder, command=(sys.executable, str(folder / "main.py")))
    assert done.code == code and (folder / "result.json").exists(), done.stdout + done.stderr
    assert not find_leftover_files(folder)
    return json.loads((folder / "result.json").read_text()), done.stdout


def test_verify_passes_a_correct_model_and_lists_overridden_settings(folder: Path) -> None:
    tracker = f"trackers=[{{kind='tensorboard', log_dir='{folder / 'board'}'}}]"
    result, output = verify(folder, "precision.compute=bf16", "step.accumulate=8", tracker, code=0)
    assert result["compared"][:5] == ["body.weight", "body.bias", "head.weight", "head.bias", "gate.weight"]
    assert "unused.weight" in result["not_compared"]
    exact = [step["loss"] for step in result["steps"]]
    assert len(exact) == 3
    assert exact != result["configured_losses"] == pytest.approx(exact, rel=0.1)
    for text in ("MATCH", "dropout is off", "'fp32' instead of 'bf16'", "2 instead of 8", "noise: unused.weight"):
        assert text in output


def test_verify_names_the_parameter_affected_by_batch_statistics(folder: Path) -> None:
    result, output = verify(folder, "model.args.trait=batch mean", code=1)
    assert [each["parameter"] for each in result["differences"] if each["parameter"]] == ["gate.weight"]
    assert "At step 1, the gradient of gate.weight differs" in output
    assert "depends on how the batch is split" in output


def test_verify_detects_a_wrong_gradient_scale_despite_adam_and_clipping(folder: Path) -> None:
    result, _ = verify(folder, "model.args.trait=sum", code=1)
    half = pytest.approx(0.5, abs=1e-3)
    assert result["differences"][0] == {"step": 1, "quantity": "gradient", "parameter": "body.weight", "error": half}


@slow
@pytest.mark.parametrize(
    ("trait", "code", "text"),
    [
        ("writes on rank 0", 1, "the update of unused.weight differs"),
        ("writes on rank 1", 1, "the ranks hold different values of unused.weight"),
        ("crash", 1, "only on the second rank"),
        ("no gradient", 3, "a match would prove nothing"),
        ("batch norm", 0, "Batch normalization depends on the micro-batch"),
    ],
)
def test_verify_gives_the_expected_verdict_for_each_model_variant(
    folder: Path, trait: str, code: int, text: str
) -> None:
    assert text in verify(folder, f"model.args.trait={trait}", code=code)[1]


@slow
@pytest.mark.parametrize(
    "settings",
    [
        "parallel.shard=2 lora.rank=2 optimizer.lr=1e-5",
        "workers=4 parallel.shard=2 parallel.tensor=2",
        "parallel.pipeline=2 parallel.boundary=bf16",
        "parallel.pipeline=2 model.args.experts=true",
        "parallel.tensor=2 model.args.experts=true",
        "sync.codec=every(8)|all|int4 optimizer.kind=muon",
        "sync.codec=auto precision.weights=bf16 optimizer.states=8bit balance=[3,1] memory.budget=64GiB",
    ],
)
def test_verify_covers_every_parameter_without_false_alarms(folder: Path, settings: str) -> None:
    result, _ = verify(folder, *DECODER, *settings.split(), code=0)
    assert result["compared"] and not result["not_compared"]


@slow
def test_one_lora_step_on_one_worker_reports_what_was_not_checked(folder: Path) -> None:
    result, output = verify(folder, *DECODER, "lora.rank=2", "workers=1", code=0, steps=1)
    assert result["not_compared"] == [name.replace("lora_B", "lora_A") for name in result["compared"]]
    assert "nothing is distributed" in output


@pytest.mark.parametrize(
    ("setting", "text"),
    [
        (f"model.args.width={10**14}", "does not fit in one process"),
        ("model.args.trait=noise", "different losses for the same batch"),
        ("data.args.augment=true", "different values each time"),
    ],
)
def test_verify_is_inconclusive_before_launch_for_unsupported_settings(folder: Path, setting: str, text: str) -> None:
    result, output = verify(folder, setting, code=3)
    assert result["status"] == "inconclusive"
    assert text in output and "Starting" not in output


@pytest.mark.parametrize(
    ("limit", "size", "text"), [("available_memory", 20_000, "batch of 512 samples"), ("free_bytes", 1000, "TMPDIR")]
)
def test_verify_checks_memory_for_activations_and_disk_for_the_trace(
    folder: Path, monkeypatch, limit: str, size: int, text: str
) -> None:
    reference = Reference(load_recipe(str(folder / "my.toml"), ["batch.size=256"]))
    monkeypatch.setattr(preflight, limit, lambda *_: size)
    with pytest.raises(CannotVerify, match=text):
        preflight.check_reference(reference, 1, folder)


@pytest.mark.parametrize("option", ["--steps=0", "--json=missing/result.json", "--workers=some"])
def test_bad_options_are_refused(folder: Path, option: str) -> None:
    done = run_cli(["verify", "my.toml", option], cwd=folder)
    assert done.code == 2 and option.partition("=")[0] in done.stderr


@slow
def test_terminated_verify_cleans_up_after_itself(folder: Path) -> None:
    arguments = ["verify", "my.toml", "--set=model.args.trait=hang"]
    run = start_cli(arguments, cwd=folder, command=(sys.executable, str(folder / "main.py")))
    try:
        until(lambda: "hanging" in run.stdout(), deadline_s=100, what="the first forward pass")
        assert find_leftover_files(folder)
        run.signal(signal.SIGTERM)
        assert run.wait(100).code == 130
        assert not find_leftover_files(folder)
        until(lambda: not orphans(run.marker), deadline_s=60, what="the end of the workers")
    finally:
        run.kill()


@pytest.mark.parametrize(
    ("frozen", "changes"), [("auto", []), ("int8", ["precision.frozen = 'exact' instead of 'int8'"])]
)
def test_verify_reference_recipe_overrides_only_lossy_settings(folder: Path, frozen: str, changes: list[str]) -> None:
    recipe = load_recipe(str(folder / "my.toml"), [f"precision.frozen={frozen}"])
    assert exact_recipe(recipe, equal_batches=False)[1] == changes
