"""Train, save, resume and export a 1.1B-parameter Llama under memory limits: `make test-large`.

The checkpoint has random bf16 weights. A watchdog reads the peak resident memory that the kernel records for every
process of a command (VmHWM), and kills the command if one exceeds the limit. Unlike a cgroup, this needs no privileges
and also counts mapped files. Linux only.
"""

import argparse
import contextlib
import math
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
import torch
from safetensors import safe_open
from safetensors.torch import save_file
from transformers import LlamaConfig, LlamaForCausalLM

from support.pretrained import tiny_chat_model, write_chats

GB = 10**9
SHAPES = {
    "1.1B": {"hidden_size": 2048, "intermediate_size": 5632, "num_hidden_layers": 22, "num_attention_heads": 32},
    "100M": {"hidden_size": 768, "intermediate_size": 2048, "num_hidden_layers": 8, "num_attention_heads": 12},
}
SETTINGS = (
    "run.device=cpu batch.size=1 eval.samples=1 precision.weights=bf16 snapshot.keep_best=false optimizer.lr=1e-4"
    " eval.answers=0"
)
CASES = {
    "lora": (4 * GB, "lora.rank=8"),
    "shard": (6 * GB, "lora.rank=0 workers=2 parallel.shard=2 optimizer.states=8bit"),
}


def write_checkpoint(folder: Path, size: str) -> None:
    """Write a model folder. All matrices repeat one short random sequence, which is much faster to generate."""
    tiny_chat_model(folder)
    config = LlamaConfig(vocab_size=32000, num_key_value_heads=4, bos_token_id=0, dtype="bfloat16", **SHAPES[size])
    config.save_pretrained(folder)
    with torch.device("meta"):
        layout = LlamaForCausalLM(config).state_dict()
    noise = (0.02 * torch.randn(1_000_003, generator=torch.Generator().manual_seed(0))).bfloat16()
    tensors = {}
    for index, (name, like) in enumerate(layout.items()):
        values = noise.roll(997 * index).repeat(math.ceil(like.numel() / len(noise)))[: like.numel()]
        tensors[name] = values.view(like.shape) if like.dim() > 1 else torch.ones_like(values)
    save_file(tensors, folder / "model.safetensors", metadata={"format": "pt"})
    print(f"{sum(each.numel() for each in layout.values()):,} parameters", flush=True)


def peak_bytes(process: psutil.Process) -> int:
    """Return a process's peak resident memory, or 0 if it has ended."""
    with contextlib.suppress(OSError):
        if found := re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
            return 1024 * int(found[1])
    return 0


def run_limited(words: list[str], limit: int) -> str:
    """Run a trainingkit command, and describe its cost. Exit if it fails or a process exceeds `limit` bytes."""
    began, peak = time.monotonic(), 0
    command = subprocess.Popen([sys.executable, "-m", "trainingkit", *words])
    processes = [launcher := psutil.Process(command.pid)]
    try:
        while command.poll() is None:
            processes = [launcher, *launcher.children(recursive=True)]
            peak = max(peak, *map(peak_bytes, processes))
            if peak > limit:
                sys.exit(f"FAILED: {words[0]} was killed at {peak / GB:.2f} GB; the limit is {limit / GB:g} GB.")
            time.sleep(0.1)
    finally:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
    if command.returncode:
        sys.exit(f"FAILED: {words[0]} exited with {command.returncode}.")
    return f"{words[0]:7} {peak / GB:.2f} of {limit / GB:g} GB per process, {time.monotonic() - began:.0f} s"


def check_export(base: Path, export: Path) -> None:
    """Check that transformers loads the export, and that every projection has changed, but only slightly."""
    model, report = LlamaForCausalLM.from_pretrained(export, output_loading_info=True)
    assert not any(report.values()) and model.dtype == torch.bfloat16, report
    with safe_open(base / "model.safetensors", framework="pt") as file:
        for name, tensor in model.state_dict().items():
            change = (tensor - file.get_tensor(name)).abs_().max()
            assert change < 0.01 and (change > 0 or "_proj" not in name), f"{name} changed by {change}"


def run_case(name: str, base: Path, data: Path, folder: Path) -> None:
    """Take two steps and save, resume for a third, and export."""
    limit, settings = CASES[name]
    run, export = str(folder / "run"), folder / "export"
    options = [f"--set={each}" for each in (*SETTINGS.split(), *settings.split(), "run.steps=2", f"run.folder={run}")]
    for words in (
        ["train", "finetune", "--model", str(base), "--data", str(data), *options],
        ["resume", run, "--set=run.steps=3"],
        ["export", run, str(export), "--step=3", "--dtype=bf16", *(["--merge"] if name == "lora" else [])],
    ):
        print(f"== {name}: {run_limited(words, limit)}", flush=True)
    check_export(base, export)
    print(f"== {name}: passed", flush=True)


def main() -> None:
    """Write a large checkpoint, and train, resume and export it under each case's memory limit."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", choices=SHAPES, default="1.1B")
    parser.add_argument("--only", choices=CASES, help="run one case")
    parser.add_argument("--scratch", type=Path, default=Path("build"), help="folder for 20 GB of temporary files")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # also then, end the workers and delete the files
    arguments.scratch.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=arguments.scratch.absolute()) as scratch:
        base, data = Path(scratch, "base"), write_chats(Path(scratch, "chats.jsonl"))
        write_checkpoint(base, arguments.size)
        for name in [arguments.only] if arguments.only else CASES:
            with tempfile.TemporaryDirectory(dir=scratch) as folder:
                run_case(name, base, data, Path(folder))


if __name__ == "__main__":
    main()
