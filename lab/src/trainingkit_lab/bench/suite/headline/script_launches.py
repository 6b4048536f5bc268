"""Launch the contenders of the script cases on emulated hosts with one core each.

One-host contenders run side by side, and swap cores and order in every other round. A core without work multiplies
matrices, so that no contender gains from an idle neighbor. All hosts read the model from this machine.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import re
import select
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.core.errors import ConfigError
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.launcher import DIRECT, HUB, TRAININGKIT, CommandWrapper, LabLauncher, cpu_share, lab_spec
from trainingkit_lab.bench.result import hash_settings
from trainingkit_lab.bench.suite.finetune import TRL_PACKAGES, require_trl, workload
from trainingkit_lab.bench.suite.headline import trl_script
from trainingkit_lab.bench.suite.headline.cases import DELAY_S, SLOW
from trainingkit_lab.bench.suite.headline.chat_launches import KEEP_BUSY, POLL_S
from trainingkit_lab.bench.suite.headline.chats import OURS, OURS_ALONE, SMOL_LM
from trainingkit_lab.bench.suite.headline.scripts import PLAIN, SCRIPT_CASES, TUNED, ScriptLaunch
from trainingkit_lab.netlab import Lab
from trainingkit_lab.netlab.spec import DEVICE

CHATS, SCRIPT = 256, "script.py"
Run = tuple[str, str]
"""A case and a contender."""


def fastest_settings() -> dict[str, Any]:
    """Return TRL's fastest settings for the same batches on a CPU, where padding-free batches are no faster."""
    settings = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 8, "gradient_checkpointing": False}
    return settings | ({"model_init_kwargs": {"dtype": "bfloat16"}} if has_fast_bf16() else {"bf16": False})


def read_rows(path: str) -> dict[str, list[dict[str, Any]]]:
    """Return each trainer's rows. A pair prefers a chat's own answer to that of the previous chat."""
    try:
        with Path(path).open(encoding="utf-8") as file:
            chats = [json.loads(line)["messages"] for line in itertools.islice(filter(str.strip, file), CHATS)]
    except (OSError, ValueError, KeyError, TypeError) as error:
        advice = 'Pass a JSON Lines file whose rows have the key "messages".'
        raise ConfigError("The chats cannot be read.", field="--data", found=repr(error), next_step=advice) from error
    return {
        "SFT": [{"messages": chat} for chat in chats],
        "DPO": [{"prompt": own[:-1], "chosen": own[-1:], "rejected": chats[n - 1][-1:]} for n, own in enumerate(chats)],
        "GRPO": [{"prompt": chat[:-1]} for chat in chats],
    }


def measure(
    context: Context,
    cases: Sequence[str],
    data: str | None,
    *,
    model: str | None = None,
    steps: int | None = None,
    repeats: int | None = None,
    again: bool = False,
    trl_dtype: str | None = None,
) -> None:
    """Run the launches that the store lacks, and add each as it ends. The keywords replace each case's defaults."""
    require_trl()
    store, model, jobs, rounds = context.store, model or SMOL_LM, {}, {}
    with workload.open_chats(data) as path:
        rows, prepared = read_rows(path), workload.prepare_case("lora", model, path, steps=1)
    environment = workload.measure_machine(prepared.recipe, 1, on_gpu=False).environment
    environment |= {"CUDA_VISIBLE_DEVICES": "", "GLOO_SOCKET_IFNAME": DEVICE}
    plain_settings = {"bf16": False} if trl_dtype == "fp32" else {}
    for name in cases:
        case = SCRIPT_CASES[name]
        own = case.settings | {"max_steps": steps or case.steps}
        work = {"trainer": case.trainer, "model": model, "settings": own, "rows": hash_settings(rows[case.trainer])}
        work |= {"plain": plain_settings, "fastest": fastest_settings()}
        store.begin(name, work, work["rows"], packages=TRL_PACKAGES, same_code=True)
        store.discard(name, *(store.cases[name] if again else ()))
        jobs[name] = work | {"model": str(prepared.model_folder.absolute()), "rows": rows[case.trainer]}
        rounds[name] = repeats or case.rounds
    for number in range(1, max(rounds.values()) + 1):
        runs = [(name, each) for name in jobs if number <= rounds[name] for each in SCRIPT_CASES[name].contenders]
        runs = [(name, each) for name, each in runs if f"{each}#{number}" not in store.cases[name]]
        alone, order = [run for run in runs if run[1] != OURS], 1 if number % 2 else -1
        turns = [alone[:1] + alone[1:][::order], *([run] for run in runs if run[1] == OURS)]
        for turn in filter(None, turns[::order]):
            for name, launch in _launch(turn, number, jobs, environment, context):
                store.add(name, f"{launch.contender}#{number}", launch)


def _launch(
    runs: Sequence[Run], number: int, jobs: dict[str, Any], environment: dict[str, str], context: Context
) -> Iterator[tuple[str, ScriptLaunch]]:
    """Run one contender on two hosts or several on one each, and yield each one's case and times when it ends."""
    route = HUB if runs[0][1] == OURS else DIRECT
    waiting = [(run, [0, 1] if route == HUB else [host]) for host, run in enumerate(runs)]
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        free = [stack.enter_context(cpu_share(1, (core + number) % 2)) for core in range(2)]
        spec = lab_spec(route, [SLOW] * max(2, len(runs)), delay_s=DELAY_S)
        lab = stack.enter_context(Lab(replace(spec, disks=folder / "disks")))
        launcher, running = LabLauncher(lab, folder, f"round {number}", route, environment), {}
        while waiting or running:
            while waiting and free:
                (case, name), hosts = waiting.pop(0)
                wraps = [free.pop(0) for _ in hosts]
                running[case, name] = hosts, wraps, time.time()
                _start(launcher, name, jobs[case], hosts[0], wraps)
            while free:
                stack.callback(lab.run(0, free.pop()([sys.executable, "-c", KEEP_BUSY]), env=environment).kill)
            select.select([each for each in launcher.processes.values() if each.returncode is None], (), (), POLL_S)
            now_s, progress = time.time(), []
            for (case, name), (hosts, wraps, launched_s) in list(running.items()):
                codes, wanted = [launcher.processes[host].poll() for host in hosts], jobs[case]["settings"]["max_steps"]
                steps = list(
                    map(json.loads, re.findall(trl_script.STEP_MARK + r"(\[.*?\])", launcher.output(hosts[0])))
                )
                progress.append(f"{case}, {name}: step {len(steps)} of {wanted}")
                if any(codes) or (None not in codes and len(steps) != wanted):
                    raise launcher.failure(hosts[-1 if codes[-1] else 0], f"{progress[-1]}, exit codes {codes}")
                if None not in codes:
                    del running[case, name]
                    free += wraps
                    # The run is open, so a second host misses the first steps.
                    first = wanted + 1 - launcher.output(hosts[-1]).count(trl_script.STEP_MARK)
                    yield case, _timed_launch(name, number, now_s - launched_s, steps, first)
            context.show(Status(f"round {number}: {'; '.join(progress)}"))


def _timed_launch(name: str, number: int, total_s: float, steps: list[list[float]], first: int) -> ScriptLaunch:
    ends_s, losses = zip(*steps, strict=True)
    step_s = {str(index + 1): ends_s[index] - ends_s[index - 1] for index in range(first, len(steps))}
    return ScriptLaunch(contender=name, round=number, total_s=total_s, step_s=step_s, losses=list(losses))


def _start(launcher: LabLauncher, name: str, job: dict[str, Any], host: int, wraps: Sequence[CommandWrapper]) -> None:
    disk = launcher.lab.disk(host)
    shutil.copy(trl_script.__file__, disk.work / SCRIPT)
    rival_settings = {PLAIN: job["plain"], TUNED: job["fastest"]}
    settings = job["settings"] | rival_settings.get(name, {})
    (disk.work / trl_script.JOB).write_text(json.dumps(job | {"settings": settings}), encoding="utf-8")
    if name == OURS:
        own = [wraps[0], lambda argv: wraps[1]([*argv, "--allow-code"])]
        launcher.launch("", own, [SCRIPT, "--share", trl_script.JOB])
    else:
        command = [*TRAININGKIT, "train", SCRIPT] if name == OURS_ALONE else [sys.executable, SCRIPT]
        launcher.start(host, wraps[0](command))
