"""Time `train finetune` on two invited hosts with limited memory, under each layout and on one host with ample memory.

The automatically chosen layout runs only once. That run also serves as the measurement of the same layout set by hand.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean

from pydantic import Field

from trainingkit.core.records import StepRecord
from trainingkit.core.section import Section
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.launcher import (
    HUB,
    RUN_FOLDER,
    TRAININGKIT,
    CommandWrapper,
    LabLauncher,
    cpu_share,
    lab_spec,
)
from trainingkit_lab.bench.result import Result, hash_settings, make_check, make_result
from trainingkit_lab.bench.stats import Interval, total_ratio
from trainingkit_lab.bench.store import machine_path
from trainingkit_lab.bench.workers import run_records
from trainingkit_lab.cpucap import CpuCap, host_limits
from trainingkit_lab.netlab import Lab

LINK, DELAY_S, POLL_S = "10mbit", 0.02, 0.5
AUTO, REPLICAS, PIPELINE, ALONE, EXACT = "auto", "replicas", "pipeline", "one host", "one host, exact"
SETTINGS = {REPLICAS: ["parallel.replicate=2"], PIPELINE: ["parallel.pipeline=2"], EXACT: ["precision.frozen=exact"]}
NOTES = [
    f"Each host has one core, and the link has {LINK}/s and {1000 * DELAY_S:.0f} ms. A memory limit covers all of a "
    "host's processes. The recipe is unchanged, except that it does not evaluate. The first step is not timed, and the "
    "intervals are over paired steps.",
    "stage_speedup compares the pipeline under the largest limit with one default host. Meanwhile the other core "
    "trains with precision.frozen=exact, so that this host does not gain from an idle neighbor.",
    "of_best is the throughput of the automatic choice divided by that of the faster layout. Sharding is no candidate, "
    "because it would send the whole model several times per step.",
]


class ChatLaunch(Section):
    """The step times and token counts of one run. The lists are empty if the model did not fit in memory."""

    layout: str
    memory_gb: float | None
    is_chosen: bool = False
    step_s: list[float] = Field(default=[])
    real_tokens: list[int] = Field(default=[])
    computed_tokens: list[int] = Field(default=[])
    messages: list[str] = Field(default=[], description="what the first host said about its layout and memory")


@dataclass(frozen=True)
class _Launcher:
    arguments: list[str]
    real_tokens: list[int]
    context: Context

    def run(self, names: Sequence[str], memory_gb: float | None) -> list[ChatLaunch]:
        """Launch one layout on both hosts, or two one-host runs, and end them after the timed steps."""
        with contextlib.ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            limits = [stack.enter_context(host_limits(2.0, int(memory_gb * 1e9) if memory_gb else None)) for _ in "ab"]
            cores = [stack.enter_context(cpu_share(1, host)) for host in range(2)]
            wraps = [partial(_command_in_cgroup, each.memory, core) for each, core in zip(limits, cores, strict=True)]
            lab = stack.enter_context(Lab(replace(lab_spec(HUB, [LINK] * 2, delay_s=DELAY_S), disks=folder / "disks")))
            title = names[0] + (f" with {memory_gb:g} GB" if memory_gb else "")
            launcher = LabLauncher(lab, folder, title, HUB, os.environ | {"CUDA_VISIBLE_DEVICES": ""})
            for host in lab.hosts:
                launcher.share_caches(host, ["samples"])
            commands = [[*self.arguments, *(f"--set={each}" for each in SETTINGS.get(name, ()))] for name in names]
            if memory_gb:
                launcher.launch("2", wraps, commands[0])
            for host in () if memory_gb else lab.hosts:
                launcher.start(host, wraps[host]([*TRAININGKIT, "train", *commands[host]]))
            while (done := min(len(_step_records(launcher, host)) for host in lab.hosts)) < len(self.real_tokens):
                self.context.show(Status(title, done / len(self.real_tokens)))
                ended = [host for host, code in enumerate(launcher.exit_codes()) if code is not None]
                if any(each.oom_kills() for each in limits) or any("do not fit" in launcher.output(n) for n in ended):
                    return [_untimed_launch(launcher, name, memory_gb, 0) for name in names]
                if ended:
                    raise launcher.failure(ended[0], f"{done} of {len(self.real_tokens)} steps")
                time.sleep(POLL_S)
            return [self._read_timings(launcher, name, memory_gb, host) for host, name in enumerate(names)]

    def _read_timings(self, launcher: LabLauncher, name: str, memory_gb: float | None, host: int) -> ChatLaunch:
        ranks = [_step_records(launcher, each)[: len(self.real_tokens)] for each in ((0, 1) if memory_gb else (host,))]
        ends_s = [max(record.time_s for record in step) for step in zip(*ranks, strict=True)]
        measured = {
            "step_s": [end - start for start, end in itertools.pairwise(ends_s)],
            "real_tokens": self.real_tokens[1:],
            "computed_tokens": [record.computed_tokens for record in ranks[0][1:]],
        }
        return _untimed_launch(launcher, name, memory_gb, host).model_copy(update=measured)


def _command_in_cgroup(cgroup: Path, pinned: CommandWrapper, argv: Sequence[str]) -> Sequence[str]:
    return CpuCap(cgroup, cgroup.parent).command(pinned(argv))


def _step_records(launcher: LabLauncher, host: int) -> list[StepRecord]:
    folder = launcher.run_folder(host)
    return run_records(folder, StepRecord, host) or run_records(folder, StepRecord)  # Alone, each host is rank 0.


def _untimed_launch(launcher: LabLauncher, name: str, memory_gb: float | None, host: int) -> ChatLaunch:
    output = launcher.output(host)
    layout = name if name != AUTO else PIPELINE if "Layout: a pipeline" in output else REPLICAS
    messages = re.findall(r"(?m)^.*(?:Layout:|streamed|checkpointing|int8).*$", output)
    return ChatLaunch(layout=layout, memory_gb=memory_gb, is_chosen=name == AUTO, messages=messages)


def measure_chats(
    model: str, data: str | None, steps: int, limits_gb: Sequence[float], cache: Path, context: Context
) -> Iterator[ChatLaunch]:
    """Yield the single-host runs, then both layouts' runs under each memory limit. Cached runs are reused."""
    from trainingkit_lab.bench.suite.finetune import workload

    with workload.open_chats(data) as path:
        settings = ["eval.first_step=off", "eval.every=0", f"run.folder={RUN_FOLDER}"]
        case = workload.prepare_case("lora", model, path, steps, settings=settings)
        arguments = ["finetune", *(f"--set={each}" for each in case.overrides if not each.startswith("run.steps"))]
        launcher, digest = _Launcher(arguments, case.batches.tokens, context), hash_settings(case.batches.tokens)

        def cached(memory_gb: float | None, *names: str) -> list[ChatLaunch]:
            paths = [machine_path(cache, name, memory_gb, model, digest) for name in names]
            launches = [launch for each in paths if (launch := context.store.read(each, ChatLaunch))]
            if len(launches) < len(names):
                for each, launch in zip(paths, launches := launcher.run(names, memory_gb), strict=True):
                    context.store.write(each, launch, digest)
            return launches

        yield from cached(None, ALONE, EXACT)
        for limit in sorted(set(limits_gb), reverse=True):
            yield (chosen := cached(limit, AUTO)[0])
            yield from cached(limit, REPLICAS if chosen.layout == PIPELINE else PIPELINE)


def summarize_chats(launches: Sequence[ChatLaunch]) -> Result:
    """Build one row per run, and each check for which measurements exist."""
    checks, timed = [], [each for each in launches if each.step_s]
    if stages := next((each for each in timed if each.layout == PIPELINE), None):
        checks.append(make_check("computed_tokens", total_ratio(stages.computed_tokens, stages.real_tokens), "<= 1.2"))
        for alone in (each for each in timed if each.layout == ALONE):
            checks.append(make_check("stage_speedup", total_ratio(alone.step_s, stages.step_s), ">= 1.4"))
    for chosen in (each for each in launches if each.is_chosen):
        rivals = [each.step_s for each in launches if each.memory_gb == chosen.memory_gb]
        if len(rivals) > 1 and (best := min(filter(None, rivals), key=sum, default=None)):
            share = total_ratio(best, chosen.step_s) if chosen.step_s else Interval.exact(0.0)
            checks.append(make_check(f"of_best[{chosen.memory_gb:g} GB]", share, ">= 0.9"))
    rows = [
        {
            **each.model_dump(include={"memory_gb", "layout"}),
            "step_s": fmean(each.step_s) if each.step_s else None,
            "remark": ", ".join([AUTO] * each.is_chosen + ["out of memory"] * (not each.step_s)),
        }
        for each in launches
    ]
    facts = {"launches": [each.model_dump() for each in launches]}
    return make_result("layouts", checks=checks, rows=rows, facts=facts, notes=NOTES)
