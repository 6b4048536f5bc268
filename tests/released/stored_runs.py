"""Record small runs with a release, and observe how any version evaluates, exports and resumes them.

    PYTHONPATH=RELEASE/src:tests python tests/released/stored_runs.py tests/released/saved-COMMIT

The folder gets the inputs, the run folders without their logs and reports, and `expected.json`: what `observe` returns
with that release. `test_stored_runs.py` calls `observe` with today's code.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import transformers

from ranks import until
from ranks.cli import CliRun, orphans, run_cli, start_cli
from support import pretrained

DEADLINE_S = 200.0
SIZES = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "num_attention_heads": 2}
REASONING_TEMPLATE = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' }}"
    "{% if m.role == 'assistant' and loop.last %}{{ '<think></think>' }}{% endif %}{{ m.content }}"
    "{% for call in m.tool_calls or [] %}{{ call.function.name + call.function.arguments | tojson }}{% endfor %}"
    "{{ '<|im_end|>\n' }}{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
"""It renders an answer differently once another turn follows, so the loss mask depends on how answers are located."""
TEXT_RECIPE = """\
run = { steps = 6 }
balance = "off"
model = { kind = "llama", layers = 1, hidden = 16, feed_forward = 16, heads = 2, kv_heads = 2 }
data = { kind = "text", path = "text.txt", seq_len = 16 }
batch = { size = 2 }
optimizer = { kind = "sgd", lr = 0.3, momentum = 0.0 }
schedule = { kind = "constant" }
eval = { every = 0, samples = 4 }
snapshot = { keep = 1 }
sync = { embeddings = true }
"""
SLOW_LINK = """\
import os
import sys
from trainingkit.cluster.machine import host_key
from trainingkit.cluster.probe.collectives import measure_growing_all_reduces

# A forked command has already imported these functions by name.
def replace_everywhere(function, replacement):
    for name, module in list(sys.modules.items()):
        if name.startswith("trainingkit.") and vars(module).get(function.__name__) is function:
            setattr(module, function.__name__, replacement)

replace_everywhere(host_key, lambda: "host-" + os.environ.get("RANK", "0"))
replace_everywhere(measure_growing_all_reduces, lambda *_, **__: (100_000, 1.0, 0.06))
"""
"""As `sitecustomize`, it makes "auto" see a host per worker and always the same link, so that it keeps its level."""
CHOOSE_AND_STOP = """\
import signal
from trainingkit.sync.auto import auto_policy, levels
from trainingkit.trainer.loop.loop import Loop

def forecast(policy, link, local_steps=True):
    level = levels.Level(**dict(codec=levels.START_CODEC) | {level})
    if level.local_steps and not local_steps:
        level = levels.Level(levels.START_CODEC)
    return policy._forecast_levels([level], link)

def after_step(loop, step, original=Loop.after_step):
    original(loop, step)
    if loop.state.step == {step}:
        signal.raise_signal(signal.SIGTERM)

auto_policy.AutoPolicy._forecast = forecast
Loop.after_step = after_step
"""
"""Only the latest recorded release runs this. Its own choice of a level would depend on the machine's speed."""


@dataclass(frozen=True)
class Case:
    """How a run is trained. Fine-tuning stops within the first epoch, and resumes into the second."""

    model: str | None = None
    data: str = "chats.jsonl"
    settings: tuple[str, ...] = ()
    workers: str = "1"
    hosts: int = 1
    invited: bool = False
    is_open: bool = False
    pretrains: bool = False
    has_host_names: bool = False
    """Whether the hosts count as separate machines, among which owners are chosen."""
    signal_step: int = 0
    """The step after which the workers get SIGTERM, or 0. Such a run has `SLOW_LINK`."""
    level: Mapping[str, object] = field(default_factory=dict)
    """How the level that "auto" then has differs from synchronous int4."""
    resumed_steps: int = 3

    @property
    def loses_worker(self) -> bool:
        """Whether one worker of an elastic run is killed before the run is stopped."""
        return ":" in self.workers and not self.signal_step


CASES_2EC2C02 = {
    "lora": Case("llama"),
    "lora-bf16-checkpoint": Case("llama-bf16", settings=("precision.compute=auto",)),
    "lora-bf16-compute": Case("llama-bf16", settings=("precision.compute=bf16", "precision.weights=bf16")),
    "lora-chunked-loss": Case("llama", settings=("memory.chunked_loss=on", "batch.size=2", "step.accumulate=2")),
    "lora-reasoning": Case("llama", "tools.jsonl", ("data.chat_template=reasoning.jinja",)),
    "classification": Case("bert", "labels.jsonl"),
    "seq2seq": Case("t5", "pairs.jsonl", ("lora.rank=2",)),
    "separate-disks": Case("llama", settings=("lora.rank=0", "batch.size=2", "balance=off"), hosts=2),
    "lowrank": Case(settings=("sync.codec=lowrank(8)|int4", "model.hidden=32"), workers="2"),
    "auto": Case(settings=("sync.codec=auto",), workers="2"),
    "membership": Case(settings=("sync.codec=all|int4", "run.steps=10000", "run.restarts=0"), workers="2:3"),
}
GLOBAL_BATCH = ("batch.global=4", "balance=off")
CASES_7E1015A = {
    "global-batch": Case("llama", settings=GLOBAL_BATCH),
    "global-batch-budget": Case("llama", settings=(*GLOBAL_BATCH, "memory.budget=8GB")),
    "fp16-checkpoint": Case("llama-fp16", settings=GLOBAL_BATCH),
    "tool-calls": Case("llama", "tools.jsonl", (*GLOBAL_BATCH, "data.chat_template=reasoning.jinja")),
    "blank-questions": Case("llama", "questions.jsonl", GLOBAL_BATCH),
    "hidden": Case("llama", settings=(*GLOBAL_BATCH, "sync.codec=hidden|all|int8"), workers="2"),
    "auto-format-3": Case(settings=("sync.codec=auto",), workers="2"),
    "invited": Case("llama", settings=(*GLOBAL_BATCH, "sync.codec=all|int8"), hosts=2, invited=True),
}
TINY_PRETRAINING = (
    *(f"model.config.{key}={value}" for key, value in (SIZES | {"num_key_value_heads": 2, "head_dim": 8}).items()),
    *("data.vocab_size=280", "data.seq_len=16", "run.steps=6", "snapshot.keep=1", *GLOBAL_BATCH),
)
CASES_83E14C14 = {
    "pretrain": Case(data="text.txt", settings=TINY_PRETRAINING, pretrains=True),
    "open": Case(settings=("sync.codec=all|int4", "run.steps=100000"), hosts=3, invited=True, is_open=True),
    "pipeline": Case("llama-2-layers", settings=(*GLOBAL_BATCH, "parallel.pipeline=2"), hosts=2, invited=True),
}
LOOKAHEAD = ("sync.codec=hidden(2, lookahead=corrected)|all|int4", "sync.owners=auto", "model.hidden=32")
CASES_615A225C = {"owners": Case(data="text.txt", settings=LOOKAHEAD, hosts=3, invited=True, has_host_names=True)}
UNFINISHED = ("run.steps=1000", "optimizer.momentum=0.5")
AUTO = (*UNFINISHED, "sync.codec=auto")
FRAGMENTS = (*UNFINISHED, "sync.codec=every(4, fragments=4, tau=1)|all|int4", "model.layers=4")
CASES_05F5421A = {
    "auto-synchronous": Case(None, "text.txt", AUTO, "2", signal_step=9),
    "auto-hidden": Case(None, "text.txt", AUTO, "2", signal_step=9, level={"hidden": True}),
    "auto-local": Case(None, "text.txt", AUTO, "2", signal_step=13, level={"every": 4, "tau": 1}, resumed_steps=6),
    "fragments": Case(None, "text.txt", FRAGMENTS, "2", signal_step=8, resumed_steps=6),
}
STREAM = ("run.steps=1000", "sync.codec=stream(4)", 'optimizer={ kind = "adamw", lr = 0.002 }')
STREAM_LEVEL = {"every": 4, "tau": 1, "streams": True}
CASES_0984CDF8 = {
    "stream": Case(None, "text.txt", STREAM, "2", signal_step=8, resumed_steps=6),
    "auto-stream": Case(None, "text.txt", AUTO, "2", signal_step=13, level=STREAM_LEVEL, resumed_steps=6),
}
SPARSE_CODEC = "topk(density=0.125, chunk=4096)|int2(block=256)"
SPARSE = (*STREAM, f"sync.codec=stream(4, tau=3, keep=0.5)|{SPARSE_CODEC}", "model.hidden=8")
AUTO_SPARSE = (*AUTO, "model.hidden=8")
SPARSE_LEVEL = {"codec": SPARSE_CODEC, "every": 4, "tau": 3, "streams": True, "keep": 0.5}
CASES_3A14F2B2 = {
    "sparse": Case(None, "text.txt", SPARSE, "2", signal_step=8, resumed_steps=8),
    "auto-sparse": Case(None, "text.txt", AUTO_SPARSE, "2", signal_step=13, level=SPARSE_LEVEL, resumed_steps=6),
}
SPLIT = (*STREAM, f"sync.codec=stream(4, tau=3, keep=0.5)|{SPARSE_CODEC}", "batch={ global = 8 }")
CASES_2EC7229A = {
    "streaming-shards": Case(None, "text.txt", (*SPLIT, "parallel.shard=2"), "2:4", signal_step=8, resumed_steps=8),
    "streaming-stages": Case(
        None, "text.txt", (*SPLIT, "parallel.pipeline=2", "model.layers=2"), "4", signal_step=8, resumed_steps=8
    ),
    "tiled-weights": Case(data="text.txt", settings=(*TINY_PRETRAINING, "model.init=deferred"), pretrains=True),
    "lora-defaults": Case("llama"),
}
RELEASES = {
    "2ec2c02": CASES_2EC2C02,
    "7e1015a": CASES_7E1015A,
    "83e14c14": CASES_83E14C14,
    "615a225c": CASES_615A225C,
    "05f5421a": CASES_05F5421A,
    "0984cdf8": CASES_0984CDF8,
    "3a14f2b2": CASES_3A14F2B2,
    "2ec7229a": CASES_2EC7229A,
}
CASES = {name: case for cases in RELEASES.values() for name, case in cases.items()}


def observe(root: Path, name: str, verb: str = "resume") -> dict[str, Any]:
    """Evaluate, export and resume a run in `root`, which is modified. The verb "train" repeats its first command."""
    case, folder = CASES[name], _folders(root, name)[0]
    evaluation = json.loads(_succeed(folder, ["eval", name, "--json"]))
    _succeed(folder, ["export", name, "exported", "--merge", "--dtype", "fp32"])
    last = read_steps(folder / name)[-1]
    saved = last["step"]
    length = "run.epochs=1.6" if case.model else f"run.steps={saved + case.resumed_steps}"
    workers = ["--workers", "2"] if case.loses_worker else []
    command = ["resume", name] if verb == "resume" else [*_train_command(root, name), "--resume"]
    _launch(root, name, [*command, "--set", length, *workers])
    # With several hosts, the last rank's records show that its own disk was resumed too.
    (run,) = _folders(root, name)[-1].glob(f"**/{name}/metrics")
    records = read_steps(run.parent, case.hosts - 1)
    resumed = [step for step in records if step["step"] > saved]
    first = min(step["step"] for step in records if step["attempt"] > last["attempt"])
    return {
        "repeated steps": saved + 1 - first,
        "validation loss": evaluation["metrics"]["loss"],
        "exported logits": _logits(folder / "exported"),
        "learning rates": [step["lr"] for step in resumed],
        "losses": [step["loss"] for step in resumed],
    }


def _folders(root: Path, name: str) -> list[Path]:
    """Return the working folder of each host."""
    hosts = CASES[name].hosts
    return [root] if hosts == 1 else [root / f"host-{host}" for host in range(hosts)]


def _succeed(folder: Path, words: Sequence[str]) -> str:
    cache = {"XDG_CACHE_HOME": str(folder / "cache")} if (folder / "cache").is_dir() else {}
    ended = run_cli(words, cwd=folder, deadline_s=DEADLINE_S, env=cache)
    assert ended.code == 0, ended.stdout + ended.stderr
    return ended.stdout


def _launch(root: Path, name: str, words: Sequence[str]) -> None:
    """Run `train` or `resume` on the first host, and `join` on the others."""
    first, *others = _folders(root, name)
    if CASES[name].signal_step:
        run_customized(first, words, SLOW_LINK, exit_code=0)
        return
    if not others:
        _succeed(first, words)
        return
    if CASES[name].has_host_names:
        for folder in (first, *others):
            (folder / "sitecustomize.py").write_text(f"import socket\nsocket.gethostname = lambda: {folder.name!r}\n")
    with contextlib.ExitStack() as stack:
        access = "--invite" if CASES[name].invited else "--trusted-network"
        options = ["--hosts", str(1 + len(others)), "--listen", "127.0.0.1:0", access]
        commands = [start_cli([*words, *options], cwd=first)]
        stack.callback(commands[0].kill)
        address = expect(commands[0], r"trainingkit join (\S+)\n")[1]
        for folder in others:
            commands.append(start_cli(["join", address], cwd=folder))
            stack.callback(commands[-1].kill)
            if CASES[name].is_open and folder != others[-1]:  # Such hosts get their ranks in order of arrival.
                expect(commands[0], rf"(?s)( is ready\..*){{{len(commands) - 1}}}")
        for command in reversed(commands):
            ended = command.wait(DEADLINE_S)
            assert ended.code == 0, ended.stdout + ended.stderr


def run_customized(folder: Path, words: Sequence[str], code: str, *, exit_code: int) -> None:
    """Run a command whose processes all execute `code` when they start."""
    (folder / "sitecustomize.py").write_text(code)
    ended = run_cli(words, cwd=folder, deadline_s=DEADLINE_S)
    assert ended.code == exit_code, ended.stdout + ended.stderr


def expect(command: CliRun, pattern: str) -> re.Match[str]:
    def is_decided() -> bool:
        return command.process.poll() is not None or re.search(pattern, command.stdout()) is not None

    until(is_decided, deadline_s=DEADLINE_S, what=pattern)
    match = re.search(pattern, command.stdout())
    assert match, command.stdout() + command.stderr()
    return match


def read_steps(run: Path, rank: int = 0) -> list[dict[str, Any]]:
    records = map(json.loads, (run / f"metrics/rank-{rank}.jsonl").read_text().splitlines())
    return [record for record in records if record["kind"] == "step"]


def _logits(folder: Path) -> list[float]:
    """Return a few logits of an exported model, computed by transformers alone."""
    config = transformers.AutoConfig.from_pretrained(folder)
    model = getattr(transformers, config.architectures[0]).from_pretrained(folder, dtype=torch.float32)
    names = ("input_ids", "decoder_input_ids") if config.is_encoder_decoder else ("input_ids",)
    with torch.no_grad():
        return model(**dict.fromkeys(names, torch.arange(40, 48)[None])).logits.flatten()[-6:].tolist()


def _write_inputs(root: Path) -> None:
    pretrained.tiny_chat_model(root / "llama", tie_word_embeddings=True, **SIZES)
    pretrained.tiny_chat_model(root / "llama-bf16", dtype=torch.bfloat16, **SIZES)
    pretrained.tiny_chat_model(root / "llama-fp16", dtype=torch.float16, **SIZES)
    pretrained.tiny_chat_model(root / "llama-2-layers", **SIZES | {"num_hidden_layers": 2})
    pretrained.tiny_encoder(root / "bert", **SIZES)
    pretrained.tiny_seq2seq_model(root / "t5")
    chats = [pretrained.chat(number) for number in range(24)]
    for number, chat in enumerate(chats):
        chat[1]["content"] += " It is very late." * (number % 5)
    call = {"type": "function", "function": {"name": "find", "arguments": '{"shelf": 3}'}}
    tool_chats = [[chat[0], chat[1] | {"tool_calls": [call]}, *chat[2:]] if chat[2:] else chat for chat in chats]
    questions, answers = ([chat[turn]["content"] for chat in chats] for turn in (0, 1))
    rows = {
        "chats": [{"messages": chat} for chat in chats],
        "tools": [{"messages": chat} for chat in tool_chats],
        "questions": [{"question": questions[row] * (row % 4 > 0), "answer": answers[row]} for row in range(24)],
        "labels": [{"text": answer, "label": "late" if "late" in answer else "early"} for answer in answers],
        "pairs": [{"source_text": source, "target": target} for source, target in zip(questions, answers, strict=True)],
    }
    for name, content in rows.items():
        pretrained.write_rows(root / f"{name}.jsonl", content)
    (root / "reasoning.jinja").write_text(REASONING_TEMPLATE)
    (root / "text.txt").write_text("\n".join(answers * 3))
    (root / "text.toml").write_text(TEXT_RECIPE)


def _train_command(root: Path, name: str) -> list[str]:
    case = CASES[name]
    words, settings = ["train", "text.toml"], [f"run.folder={name}", "run.threads=1", "run.tune=false"]
    if not any(setting.startswith("precision.") for setting in case.settings):
        settings.append("precision.compute=fp32")  # The default depends on the CPU.
    if case.hosts > 1:
        words = ["train", str(root / "text.toml"), "--data", str(root / "text.txt")]
    if case.pretrains:
        words = ["train", "pretrain", "--data", str(root / case.data)]
    if case.model:
        words = ["train", "finetune", "--model", str(root / case.model), "--data", str(root / case.data)]
        settings += ["run.epochs=0.6", "optimizer.lr=0.01", "snapshot.keep=1"]
    words += ["--workers", case.workers, *(word for each in (*settings, *case.settings) for word in ("--set", each))]
    return words


def _train(root: Path, name: str) -> None:
    case, words = CASES[name], _train_command(root, name)
    for folder in _folders(root, name):
        folder.mkdir(exist_ok=True)
    if case.pretrains:
        (root / "cache").mkdir()
    if case.is_open:
        _train_open_run(root, name, words)
        return
    if case.signal_step:
        code = SLOW_LINK + CHOOSE_AND_STOP.format(level=case.level, step=case.signal_step)
        run_customized(root, words, code, exit_code=75)
        return
    if not case.loses_worker:
        _launch(root, name, words)
        return
    command = start_cli([*words, "--set", "run.log_every=1"], cwd=root)
    try:
        expect(command, "step 1/")
        workers = [process for process in orphans(command.marker) if process.environ().get("LOCAL_RANK") == "2"]
        workers[0].kill()
        until(lambda: read_steps(root / name)[-1]["attempt"] > 1, deadline_s=DEADLINE_S, what="a step after the change")
        (root / name / "stop").touch()
        assert command.wait(DEADLINE_S).code == 75
    finally:
        command.kill()


def _train_open_run(root: Path, name: str, words: Sequence[str]) -> None:
    """Let the other hosts join one by one, and stop the run once all have trained together."""
    first, *others = _folders(root, name)
    with contextlib.ExitStack() as stack:
        commands = [start_cli([*words, "--invite", "--listen", "127.0.0.1:0"], cwd=first)]
        stack.callback(commands[0].kill)
        address = expect(commands[0], r"trainingkit join (\S+)\n")[1]
        for folder in others:
            commands.append(start_cli(["join", address], cwd=folder))
            stack.callback(commands[-1].kill)
            expect(commands[0], f"{len(commands)} workers continue")
        records = first / name / f"metrics/rank-{len(others)}.jsonl"
        until(lambda: records.exists() and records.read_text().count('"step"') > 9, deadline_s=DEADLINE_S, what="steps")
        (first / name / "stop").touch()
        assert [command.wait(DEADLINE_S).code for command in commands] == [75] * len(commands)
    # The first host takes hundreds of steps while the others start. Only the records of the last ones are kept.
    last = read_steps(first / name)[-1]["step"]
    for path in root.glob(f"host-*/**/{name}/metrics/*.jsonl"):
        lines = [(line, json.loads(line)) for line in path.read_text().splitlines(keepends=True)]
        path.write_text("".join(line for line, each in lines if each["kind"] != "step" or each["step"] > last - 3))


def record(target: Path) -> None:
    """Write the inputs, the runs and `expected.json` with the TrainingKit that is on the path."""
    cases = RELEASES[target.name.removeprefix("saved-")]
    inputs = {name for case in cases.values() for name in (case.model, case.data)}
    unused = {name for case in CASES.values() for name in (case.model, case.data)} - inputs
    with tempfile.TemporaryDirectory(prefix="runs-") as temporary:
        root = Path(temporary)
        _write_inputs(root)
        for name in cases:
            _train(root, name)
        omitted = shutil.ignore_patterns(
            "logs", "*.log", "timeline", "report.html", "*.lock", "speeds", "*.py", "__pycache__", *unused
        )
        shutil.copytree(root, target, ignore=omitted)
    shutil.rmtree(target / "cache/trainingkit/runs", ignore_errors=True)
    expected = {}
    for name in cases:
        with tempfile.TemporaryDirectory() as temporary:
            expected[name] = observe(shutil.copytree(target, Path(temporary, "copy")), name)
    (target / "expected.json").write_text(json.dumps({"runs": expected}, indent=1) + "\n")


if __name__ == "__main__":
    record(Path(sys.argv[1]))
