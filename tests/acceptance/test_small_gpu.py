"""The README's fine-tune runs from the wheel on two invited hosts, one of whose simulated GPUs is too small.

The chats are generated with the lengths of Alpaca's, unless `ACCEPTANCE_CHATS` names a JSON Lines file.
"""

import contextlib
import json
import os
import re
import subprocess
from pathlib import Path

import pytest
from safetensors.torch import load_file

from ranks import until
from simulated_cuda.build import build_library
from support.ports import reserve_port
from trainingkit.core.hub import METADATA_FILES, WEIGHT_FILES, resolve
from trainingkit.models.export_files import load_tokenizer
from trainingkit_lab.bench.suite.finetune.workload import prepare_case, write_default_chats

pytestmark = [pytest.mark.slow, pytest.mark.hub, pytest.mark.timeout(1500)]

TESTS = Path(__file__).parents[1]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS, BATCH, DEADLINE_S = 4, 3, 900
GPU_BYTES = {"large": 8_000_000_000, "small": 400_000_000}
"""The weights take 269 MB, and the activations of an average chat more than that."""


def write_chats(path, base):
    """Write chats so that the short run trains on the longest one. Return the run's number of labeled tokens."""
    if not (source := os.environ.get("ACCEPTANCE_CHATS")):
        write_default_chats(source := path)
    tokenizer, lines = load_tokenizer(base), Path(source).read_text().strip().split("\n")
    lengths = [len(tokenizer.apply_chat_template(json.loads(line)["messages"], return_dict=False)) for line in lines]
    longest = lines.pop(lengths.index(max(lengths)))
    for place in range(STEPS * BATCH):
        path.write_text("\n".join([*lines[:place], longest, *lines[place : STEPS * BATCH + 2]]) + "\n")
        batches = prepare_case("lora", str(base), str(path), STEPS, settings=[f"batch.global={BATCH}"]).batches
        # Training drops the newline that follows the last answer.
        if max(len(sample["input_ids"]) for step in batches.steps for sample in step) >= max(lengths) - 1:
            print(f"The longest chat has {max(lengths)} tokens.")
            return sum(batches.labeled)
    raise AssertionError("the longest chat is never trained on")


def test_finetune_chat_and_export_on_a_gpu_that_is_too_small(wheel_bin, tmp_path, monkeypatch):
    base = resolve(MODEL, field="model", files=(*METADATA_FILES, *WEIGHT_FILES)).path
    for host in GPU_BYTES:
        (tmp_path / host).mkdir()
    labeled_tokens = write_chats(tmp_path / "large/chats.jsonl", base)
    (hazards := tmp_path / "hazards").touch()
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)  # The usual cache has the compiled simulation.
    shared = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")} | {
        "PYTHONPATH": f"{TESTS}/simulated_cuda/startup:{TESTS}",
        "SIMULATED_CUDA_LIBRARY": str(build_library()),
        "SIMULATED_CUDA_HAZARDS": str(hazards),
        "SIMULATED_CUDA_CAPABILITY": "6.1",  # Newer GPUs compute in 16 bits, which many CPUs emulate 30 times slower.
        "HF_HUB_CACHE": str(base.parents[2]),
        "HF_HUB_OFFLINE": "1",
        "OMP_WAIT_POLICY": "passive",
    }

    def start_on_host(host, *words):
        own = {"SIMULATED_CUDA_MEMORY": str(GPU_BYTES[host]), "XDG_CACHE_HOME": str(tmp_path / host / "cache")}
        own["CUDA_VISIBLE_DEVICES"] = str(list(GPU_BYTES).index(host))
        with open(tmp_path / f"{words[0]}.log", "wb") as log:
            options = {"cwd": tmp_path / host, "env": shared | own, "stdout": log, "stderr": log}
            process = stack.enter_context(subprocess.Popen([wheel_bin / "trainingkit", *words], **options))
        stack.callback(process.kill)
        return process

    def read_log(process):
        return (tmp_path / f"{process.args[1]}.log").read_text()

    def wait_for_success(process):
        code = process.wait(DEADLINE_S)
        print(f"--- {process.args[1]}\n{read_log(process)}")
        assert code == 0 and "Traceback" not in read_log(process)
        return read_log(process)

    with contextlib.ExitStack() as stack:
        address = f"127.0.0.1:{reserve_port()}"
        readme = f"train finetune --model {MODEL} --data chats.jsonl --hosts 2 --invite --share-data"
        own = f"--listen {address} --public {address} --set run.steps={STEPS} --set batch.global={BATCH}"
        first, join_line = (
            start_on_host("large", *readme.split(), *own.split()),
            re.compile(r"trainingkit join (\S+)\s"),
        )
        until(lambda: join_line.search(read_log(first)) or first.poll(), deadline_s=DEADLINE_S, what="the invitation")
        assert first.poll() is None, read_log(first)
        small, large = (
            wait_for_success(start_on_host("small", "join", join_line.search(read_log(first))[1])),
            wait_for_success(first),
        )
        (run,) = (tmp_path / "small/runs").iterdir()
        question = ("--prompt", "What is the capital of France?", "--temperature", "0", "--max-new-tokens", "12")
        chat = start_on_host("small", "chat", run, "--device", "cuda", *question)
        wait_for_success(start_on_host("small", "export", run, "merged", "--merge"))
        assert "Paris" in wait_for_success(chat)

    assert "frozen blocks" in small and "frozen blocks" not in large and "skipped" not in small
    for shown in (small, large):
        assert "Samples are packed" in shown and "Fused kernels: " in shown
    by_rank = [
        [
            *map(
                json.loads,
                (tmp_path / host / "runs" / run.name / f"metrics/rank-{rank}.jsonl").read_text().splitlines(),
            )
        ]
        for rank, host in enumerate(GPU_BYTES)
    ]
    tokens = [sum(row["tokens"] for row in rows if row["kind"] == "step") for rows in by_rank]
    losses = [row["metrics"]["loss"] for row in by_rank[0] if row["kind"] == "eval"]
    print(f"Labeled tokens by host: {tokens}, of {labeled_tokens}. Validation losses: {losses}")
    assert min(tokens) > 0 and sum(tokens) == labeled_tokens
    assert losses[-1] < losses[0]
    merged, original = (load_file(folder / "model.safetensors") for folder in (tmp_path / "small/merged", base))
    assert merged.keys() == original.keys() and any((merged[name] != original[name]).any() for name in merged)
    assert not hazards.read_text()
