"""Check nine fine-tuning tools on two hosts, against torchrun. `make test-tools` runs this script, and needs root.

Each argument selects a TOOL, or one case as TOOL:CASE.

    first      the guide's command, with its held-out loss and its gain. It needs an idle machine.
    launch     a tool for which the guide recommends `train`, under `launch`
    survival   two workers per host, and a joiner that is killed and returns

Environments, torchrun's results and all logs are kept in build/tools, or in the folder that TOOLS_CACHE names.
If TOOLS_PASSED names a folder, each case that passes is recorded there, and is not repeated on the same source.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import tool_environments as environments
from tool_jobs import HERE, Job, JobFailed, create_models, digest_files, run_model_script
from tool_projects import ACCUMULATION, MICRO_BATCH, TOOLS, Tool

from source_digest import source_digest

STEP_S = 1.7
"""The padded time of a step on one host."""
SAMPLE_S = STEP_S / (ACCUMULATION * MICRO_BATCH)
WARMUP_STEPS = 10
"""The gain leaves out the joiner's first steps, in which a job measures its link and chooses a codec."""
CALIBRATION_STEPS = 7
LOSS_TOLERANCE = 0.05
LEAST_SHARE = 0.25
"""The joiner's least part of the tokens. An idle joiner would not change the loss."""
EXPLANATION = "needs a process group, but has none"
EXPLANATION_S = 60.0
STEPS_BEFORE_KILL = 8
FALSE_ALARMS = re.compile(
    r"computes alone|without an optimizer step|have been idle|own versions of \S+safetensors(?!.*kept file is good)"
)


@dataclass
class Result:
    """What a case has measured, and how it falls short. `output` holds the weights that are still to be scored."""

    output: Path | None = None
    figures: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def require(self, holds: bool, figure: str) -> None:
        (self.figures if holds else self.problems).append(figure)


def run_control(tool: Tool) -> Path:
    """Return the weights that the tool trains under torchrun with the same global batch. They are cached."""
    processes = 1 if tool.uses_train else 2
    job = Job(tool, "torchrun", processes=processes)
    command = f"torchrun --nproc-per-node {processes} {tool.torchrun_program} {tool.arguments}"
    with tempfile.TemporaryDirectory() as folder:
        job.write_project(Path(folder, "work"))
        inputs = f"{command} {digest_files([tool.environment.folder / 'pins.txt', *sorted(Path(folder).rglob('*'))])}"
    stamp = job.folder / "inputs.txt"
    if not stamp.exists() or stamp.read_text() != inputs:
        with job:
            job.start(0, command, ACCELERATE_USE_CPU="true", GLOO_SOCKET_IFNAME="lo")
            job.finish()
        stamp.write_text(inputs)
    return job.find_output()


def calibrate_pass(tool: Tool) -> float:
    """Return the padding with which a whole step takes `STEP_S` on one host. Hundreds of tensors make updates slow."""
    with Job(tool, "calibration", processes=1) as job:
        times = job.folder / "passes.txt"
        times.touch()
        job.pad(STEP_S)
        job.start(0, f"python {tool.torchrun_program} {tool.arguments}", TOOLS_PASS_TIMES=str(times))
        job.wait_until(lambda: times.read_text().count("\n") >= CALIBRATION_STEPS, "enough steps")
    step_s = median_interval([float(line) for line in times.read_text().split()])
    return STEP_S - (step_s - STEP_S)


def median_interval(times_s: list[float]) -> float:
    return statistics.median(later - earlier for earlier, later in itertools.pairwise(times_s))


def start_train(job: Job, options: str = "") -> None:
    job.start(0, f"trainingkit train {job.tool.command} --invite --share . {options} -- {job.tool.arguments}")
    job.join(options)


def start_launch(job: Job) -> None:
    job.start(0, f"trainingkit launch --hosts 2 --invite --share . -- {job.tool.command} {job.tool.arguments}")
    job.join()


def finish(job: Job) -> Result:
    result = Result(job.finish())
    result.problems += [f'the output says "{alarm}"' for alarm in set(FALSE_ALARMS.findall(job.read_log(0)))]
    return result


def check_first_command(tool: Tool) -> Result:
    if not tool.output:
        return check_explanation(tool)
    pass_s = calibrate_pass(tool) if tool.least_gain and not tool.uses_train else 0.0
    with Job(tool, "first", processes=1 if tool.uses_train else 2) as job:
        if tool.uses_train:
            job.pad(SAMPLE_S)
            start_train(job)
        else:
            job.pad(pass_s)
            start_launch(job)
        result = finish(job)
    first, joiner = (job.read_steps(host) for host in (0, 1))
    if len(joiner) < 2 * WARMUP_STEPS:
        raise JobFailed(f"The joiner has taken only {len(joiner)} steps")
    if tool.uses_train:
        share = sum(step["tokens"] for step in joiner) / sum(step["tokens"] for step in first + joiner)
        result.require(share >= LEAST_SHARE, f"the joiner computed {share:.0%}")
    if tool.least_gain:
        began = joiner[0]["step"] + WARMUP_STEPS - 1
        times_s = [step["time_s"] for step in first if step["step"] >= began]
        step_s = (times_s[-1] - times_s[0]) / (len(times_s) - 1)
        batches = 1 if tool.uses_train else 2  # Under `launch`, each host adds a batch.
        gain = batches * STEP_S / step_s
        result.require(gain >= tool.least_gain, f"gain {gain:.2f} (at least {tool.least_gain})")
        result.figures.append(f"median step {median_interval(times_s):.2f} s after step {began}")
    return result


def check_explanation(tool: Tool) -> Result:
    with Job(tool, "first", processes=2) as job:
        start_launch(job)
        codes = job.wait()
        seconds = job.elapsed_s
    result = Result()
    is_explained = all(codes) and all(EXPLANATION in job.read_log(host) for host in (0, 1))
    result.require(is_explained, "explained on both hosts" if is_explained else "no explanation")
    result.require(seconds <= EXPLANATION_S, f"ended after {seconds:.0f} s")
    return result


def check_launch(tool: Tool) -> Result:
    with Job(tool, "launch", processes=2) as job:
        start_launch(job)
        result = finish(job)
    if "Under `trainingkit train" in job.read_log(0):
        result.figures.append("recommends `train`")
    return result


def check_survival(tool: Tool) -> Result:
    with Job(tool, "survival", processes=1) as job:

        def has_trained_since(step: int) -> bool:
            steps = {record["step"] for record in job.read_steps(1) if record["tokens"] and record["step"] > step}
            return len(steps) >= STEPS_BEFORE_KILL

        def await_joiner(step: int) -> None:
            job.pad(4 * SAMPLE_S)  # The run must not end while the joiner is still importing.
            job.wait_until(lambda: any(record["step"] > step for record in job.read_steps(1)), "the joiner's arrival")
            job.pad(SAMPLE_S)
            job.wait_until(lambda: has_trained_since(step), "the joiner's steps")

        start_train(job, "--workers 2")
        await_joiner(0)
        job.kill_joiner()
        killed_at = job.read_steps(1)[-1]["step"]
        job.join("--workers 2")
        await_joiner(killed_at)
        job.pad(0.0)
        result = finish(job)
    returned_at = min(record["step"] for record in job.read_steps(1) if record["step"] > killed_at)
    result.figures.append(f"killed after step {killed_at}, back for step {returned_at}")
    return result


def list_cases(tool: Tool) -> dict[str, Callable[[Tool], Result]]:
    cases = {"first": check_first_command}
    if tool.uses_train:
        cases["launch"] = check_launch
    if tool.survives:
        cases["survival"] = check_survival
    return cases


def run_case(tool: Tool, check: Callable[[Tool], Result]) -> Result:
    tool.environment.build()
    try:
        if tool.output:
            run_control(tool)
        return check(tool)
    except JobFailed as error:
        return Result(problems=[f"{error}; see {environments.CACHE / 'jobs' / tool.name}"])


def compare_losses(results: list[tuple[Tool, Result]]) -> None:
    """Add each result's held-out loss. One process scores all of them, because its imports take the most time."""
    trained = [(tool, result, run_control(tool)) for tool, result in results if result.output]
    kinds = {path: tool.model for tool, result, control in trained for path in (result.output, control)}
    if requests := [f"{kind}={path}" for path, kind in kinds.items() if not Path(f"{path}.loss.json").exists()]:
        run_model_script(environments.IMAGES, "score", requests)
    for _, result, control in trained:
        own, expected = (json.loads(Path(f"{path}.loss.json").read_text()) for path in (result.output, control))
        limit = (1 + LOSS_TOLERANCE) * expected["trained"]
        result.require(own["trained"] <= limit, f"loss {own['trained']:.3f} (torchrun {expected['trained']:.3f})")
        result.require(own["untrained"] > limit, f"untrained {own['untrained']:.3f}")
        result.output = None


class PassedCases:
    """The results that have no problems on this source and with this version of the check, in one file each.

    Losses are scored at the end, so an interrupted check leaves records whose `output` is still to be scored.

    Args:
        folder: Where the records are kept, or "" to keep none.
    """

    def __init__(self, folder: str) -> None:
        version = digest_files(sorted(HERE.rglob("*.py")))[:12]
        self._folder = Path(folder, source_digest(), f"tools-{version}") if folder else None

    def load(self, name: str) -> Result | None:
        if self._folder is None or not (file := self._folder / name).exists():
            return None
        record = json.loads(file.read_text())
        if record["output"] is None:
            return Result(figures=record["figures"])
        output = Path(record["output"])
        if not output.exists() or output.stat().st_mtime > file.stat().st_mtime:  # Another run has replaced the job.
            return None
        return Result(output, record["figures"])

    def update(self, name: str, result: Result) -> None:
        if self._folder is None:
            return
        file = self._folder / name
        if result.problems:
            file.unlink(missing_ok=True)
            return
        self._folder.mkdir(parents=True, exist_ok=True)
        staged = file.with_suffix(".new")
        staged.write_text(json.dumps({"output": result.output, "figures": result.figures}, default=str))
        staged.replace(file)


def main(selection: list[str]) -> int:
    cases = {f"{tool.name}:{name}": (tool, check) for tool in TOOLS for name, check in list_cases(tool).items()}
    if unknown := set(selection) - {*cases, *(tool.name for tool in TOOLS)}:
        sys.exit(f"{__doc__}\nUnknown: {', '.join(sorted(unknown))}. The cases are {', '.join(cases)}.")
    passed = PassedCases(os.environ.get("TOOLS_PASSED", ""))
    results: dict[str, tuple[Tool, Result]] = {}
    skipped = 0
    for name, (tool, check) in cases.items():
        if selection and not {name, tool.name} & set(selection):
            continue
        if tool.checkout and tool.checkout.skip_reason:
            print(f"SKIPPED {name}: {tool.checkout.skip_reason}")
            skipped += 1
            continue
        if result := passed.load(name):
            print(f"== {name} has run earlier on this source", flush=True)
        else:
            print(f"== {name}", flush=True)
            began_s = time.monotonic()
            create_models()
            result = run_case(tool, check)
            result.figures.append(f"took {time.monotonic() - began_s:.0f} s")
            print(f"   {', '.join(result.problems + result.figures)}", flush=True)
            passed.update(name, result)
        results[name] = tool, result
    compare_losses(list(results.values()))

    for name, (_, result) in results.items():
        passed.update(name, result)
        verdict = f"FAILED ({'; '.join(result.problems)})" if result.problems else "passed"
        print(f"{name}: {verdict}", *result.figures, sep=", ")
    failed = sum(bool(result.problems) for _, result in results.values())
    print(f"{len(results) - failed} passed, {failed} failed, {skipped} skipped")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
