"""`trainingkit bench network`."""

from __future__ import annotations

from pathlib import Path

from trainingkit.cli.bench.finish import command_typed, conclude


def bench_network(
    *,
    hosts: int = 4,
    link: str = "100mbit",
    delay: str = "0ms",
    codec: str | None = None,
    contenders: str | None = None,
    rounds: int = 12,
    minutes: float = 4.0,
    loss_steps: int = 40,
    steps_per_turn: int = 1,
    max_every: int | None = None,
    scale: str = "full",
    seed: int = 0,
    json: Path | None = None,
    page: Path | None = None,
) -> int:
    """Compare training speed on a slow network: TrainingKit, plain DDP, bf16, PowerSGD, and no communication.

    The hosts are network namespaces of this machine, and the kernel shapes their links. All methods (contenders)
    alternate in the same processes, and ratios are computed within each round. Needs root or user namespaces. If time
    is short, fewer trials run and optional contenders are skipped. Ctrl-C stops the benchmark and reports partial
    results.

    Examples:
      trainingkit bench network --hosts 4 --link 100mbit --json network.json --page network.html
      trainingkit bench network --link 100mbit --delay 20ms --minutes 6
      trainingkit bench network --codec auto --link 25mbit --contenders "plain,all|int4,all|int3+normalised"
      trainingkit bench network --link unshaped --loss-steps 0
      trainingkit bench network --hosts 2 --scale tiny --rounds 3 --minutes 0.2

    Exits with 0 if all checks pass, and with 1 if one fails or the machine is too noisy.

    Parameters
    ----------
    hosts
        Number of emulated hosts, each with one process.
    link
        Rate of each host's link, both ways, or "unshaped".
    delay
        One-way delay between two hosts.
    codec
        TrainingKit's codec. With "auto", timing starts once the controller has settled. Default: all|int4(block=64).
    contenders
        Methods to compare with, separated by commas: names, codecs such as "all|int8" or "all|int3+normalised", or
        "every(4)|all|int4", which is timed over whole sync rounds. Append "+muon" to use Muon. Default:
        plain,bf16,powersgd-2,powersgd-4.
    rounds
        Minimum number of rounds. More are added until the A/A noise test is within 1.00 +- 0.02.
    minutes
        Time limit. Startup and shutdown can add up to one minute.
    loss_steps
        Steps after which losses are compared. With 0, only the timed steps run.
    steps_per_turn
        Steps in each timed trial.
    max_every
        With codec "auto": the maximum number of local steps between synchronizations.
    scale
        "full": a 10.8 M-parameter decoder, 8 x 256 bytes on each host. "tiny": for a quick test.
    seed
        Random seed for the weights, the data order and the order of trials.
    json
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.contenders import split_names
    from trainingkit.bench.network.run import run
    from trainingkit.bench.network.spec import NetworkSpec
    from trainingkit.cli.progress import progress
    from trainingkit.core.section import check
    from trainingkit.core.units import parse_seconds

    given = {"codec": codec, "contenders": split_names(contenders) if contenders else None, "max_every": max_every}
    values = {name: value for name, value in given.items() if value is not None}
    values |= {"hosts": hosts, "link": link, "delay_s": parse_seconds(delay, field="--delay"), "scale": scale}
    values |= {"rounds": rounds, "minutes": minutes, "loss_steps": loss_steps, "steps_per_turn": steps_per_turn}
    spec = check(NetworkSpec, {**values, "seed": seed})
    with progress() as show:
        result = run(spec, command=command_typed(), show=show)
    return conclude(result, json, page)
