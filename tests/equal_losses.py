"""Check that a refactoring leaves training unchanged, bit for bit.

    git worktree add ../before main
    python tests/equal_losses.py ../before/src src

Each recipe is trained by both source trees, stopped halfway and resumed. Its losses, gradient norms and validation
losses must be equal. The models and data are those of the stored runs of a release. Scripts for the other entry points
must end with equal weights. Everything takes about twenty minutes, and `--only` selects cases.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import safetensors.torch
import torch

INPUTS = Path(__file__).resolve().parent / "released" / "saved-2ec2c02"
STEPS = 8
FIXED = "run.threads=1 run.tune=false balance=off precision.compute=fp32 sync.codec=none sync.islands=off eval.every=4"
"""Turns off every choice that depends on timing or on the CPU."""
DECODER = "model.hidden=32 model.layers=2 optimizer.kind=adamw optimizer.lr=0.01 step.accumulate=2"
RECIPES = {
    # name: workers, pretrained model and data (None for a decoder from scratch), settings
    "one-worker": (1, None, "optimizer.states=8bit model.hidden=128 step.clip=adaptive"),
    "plain-ddp": (3, None, "precision.compute=bf16"),
    "int4": (2, None, "sync.codec=all|int4 journal.steps=squeezed"),
    "top-k": (3, None, "sync.codec=topk(0.1)|int8 sync.warmup_steps=2"),
    "low-rank-muon": (2, None, "sync.codec=lowrank(8)|int4 optimizer.kind=muon optimizer.ns_form=gram"),
    "normalized-fp16": (2, None, "sync.codec=all|int2+normalise sync.warmup_steps=2 precision.compute=fp16"),
    "local-steps": (2, None, "sync.codec=every(2,tau=1,outer_momentum=0.5)|all|int4"),
    "fragments": (3, None, "sync.codec=every(3,fragments=3,tau=1)|all|int4"),
    "stream": (2, None, "sync.codec=stream(3)"),
    "hidden": (2, None, "sync.codec=hidden|all|int4"),
    "hidden-period": (2, None, "sync.codec=hidden(2,lookahead=half)|all|int4"),
    "auto": (2, None, "sync.codec=auto sync.replay=levels.jsonl"),
    "unequal-shares": (2, None, "balance=[3,1] batch.size=4 sync.codec=all|fp8"),
    "fsdp": (2, None, "parallel.shard=2 parallel.recompute=full"),
    "tensor-parallel": (2, None, "parallel.tensor=2"),
    "pipeline": (2, None, "parallel.pipeline=2 batch.size=4"),
    "lora-packed": (2, ("llama", "chats"), "sync.codec=all|int4 batch.size=2 run.fused_kernels=on"),
    "all-weights": (2, ("llama-bf16", "chats"), "lora.rank=0 memory.chunked_loss=on run.fused_kernels=off"),
    "classification": (1, ("bert", "labels"), "run.fused_kernels=off"),
    "seq2seq": (1, ("t5", "pairs"), "lora.rank=2 run.fused_kernels=off"),
}
AUTO_LEVELS = {0: {}, 1: {"hidden": True}, 3: {"every": 2, "tau": 1}, 7: {}}
"""The steps at which a replay of "auto" changes its mode."""
JOB = Path(__file__).resolve().parent / "support" / "modes_job.py"
MODES = {"synchronous": "all|int4", "hidden": "hidden|all|int4", "local": "every(2,fragments=2,tau=1)|all|int4"}
SCRIPTS = [f"{entry}-{mode}" for entry in ("attach", "compress", "trainer", "launch") for mode in MODES]
FROM_SCRATCH = f"""\
model = {{ kind = "llama", feed_forward = 64, heads = 2, kv_heads = 2 }}
data = {{ kind = "text", path = "{INPUTS / "text.txt"}", seq_len = 16 }}
batch = {{ size = 2 }}
eval = {{ samples = 4 }}
"""


class Refused(Exception):
    """A source tree does not have a setting."""


def run(source: Path, folder: str, arguments: list[str]) -> None:
    """Run a command with the package in `source`."""
    environment = os.environ | {"PYTHONPATH": str(source.resolve()), "XDG_CACHE_HOME": folder, "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", "trainingkit", *arguments]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        error = Refused if done.returncode == 2 else RuntimeError
        raise error(f"{arguments} failed with {source}:\n{done.stdout}{done.stderr}")


def train_script(source: Path, name: str) -> list[str]:
    """Train a script on two ranks with the package in `source`. Return digests of the final weights."""
    entry, mode = name.split("-")
    codec = MODES[mode]
    if entry == "trainer":
        command = ["train", str(JOB), "--workers=2", "--set=balance=off", f"--set=sync.codec={codec}", "--"]
    else:
        command = [
            "launch",
            "--standalone",
            "--nproc-per-node=2",
            f"--codec={codec if entry == 'launch' else 'none'}",
            "--",
            str(JOB),
        ]
    with tempfile.TemporaryDirectory() as folder:
        run(source, folder, [*command, entry, codec, str(STEPS)])
        models = [torch.load(path) for path in Path(folder).glob("weights-*")]
    assert models
    return sorted(hashlib.sha256(safetensors.torch.save(model)).hexdigest() for model in models)


def train(source: Path, name: str) -> list[tuple]:
    """Train and resume a recipe with the package in `source`. Return its losses, gradient norms and metrics."""
    workers, pretrained, settings = RECIPES[name]
    if pretrained:
        recipe = ["finetune", "--model", str(INPUTS / pretrained[0]), "--data", str(INPUTS / f"{pretrained[1]}.jsonl")]
    else:
        recipe, settings = ["decoder.toml"], f"{DECODER} {settings}"
    settings = f"run.folder=run run.steps={STEPS // 2} {FIXED} {settings}"
    first = ["train", *recipe, f"--workers={workers}", *(f"--set={setting}" for setting in settings.split())]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "decoder.toml").write_text(FROM_SCRATCH)
        with Path(folder, "levels.jsonl").open("w") as file:
            for step, mode in AUTO_LEVELS.items():
                level = {"codec": "all|int4(block=64)", "normalise": False, **mode}
                print(json.dumps({"step": step, "choice": "rung", "value": level}), file=file)
        run(source, folder, first)
        run(source, folder, ["resume", "run", f"--set=run.steps={STEPS}"])
        records = map(json.loads, Path(folder, "run/metrics/rank-0.jsonl").read_text().splitlines())
    rows = [(r["kind"], r["step"], r.get("loss"), r.get("grad_norm"), r.get("metrics")) for r in records if "step" in r]
    assert [row[1] for row in rows if row[0] == "step"] == list(range(1, STEPS + 1)), rows
    return [row for row in rows if row[0] in ("step", "eval")]


def main() -> int:
    """Train each recipe with both source trees, and return 1 if any results differ."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("before", type=Path, help="a folder that holds the package trainingkit")
    parser.add_argument("after", type=Path)
    parser.add_argument("--only", nargs="+", choices=[*RECIPES, *SCRIPTS], default=[*RECIPES, *SCRIPTS])
    arguments = parser.parse_args()
    differing = 0
    for name in arguments.only:
        measure = train if name in RECIPES else train_script
        try:
            before = measure(arguments.before, name)
        except Refused as error:
            print(f"{name}: NOT COMPARED, because {error}", flush=True)
            continue
        after = measure(arguments.after, name)
        differing += before != after
        print(f"{name}: equal" if before == after else f"{name}: DIFFERS\n  {before}\n  {after}", flush=True)
    return 1 if differing else 0


if __name__ == "__main__":
    sys.exit(main())
