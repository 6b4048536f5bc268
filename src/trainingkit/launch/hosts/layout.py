"""Measure the hosts and agree on a layout for a new run, if some worker lacks the memory for a full replica.

The launchers ask `choose_layout` before they start any worker, so the stored recipe names the layout. A host whose
check finds too little memory postpones the rest of the check and its download until the hosts have met. Nothing is
measured unless a host has done so. A host that can split a frozen base over its own GPUs decides that alone.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import NamedTuple

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.machine import threads_per_worker
from trainingkit.cluster.probe.tcp import measure_download
from trainingkit.config.chosen_layout import LAYOUT_CHOICE
from trainingkit.config.recipe import Recipe
from trainingkit.core import decisions
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.checks import check_host, check_start, download_weights, has_snapshots
from trainingkit.launch.hosts.host_group import GATHER_S, HostGroup, open_endpoints
from trainingkit.launch.workers.worker_count import with_gpu_split
from trainingkit.trainer.layout.layout_choice import Hardware, LayoutChoice, choose_layout
from trainingkit.trainer.memory.check import LayoutNeeded, host_memory
from trainingkit.trainer.setup.open_data import open_data_once
from trainingkit.trainer.worker_memory import Device, SlowestLink

LINK_WARMUP_S = 0.5
LINK_TRIAL_S = 0.7
CHOICE_WAIT_S = 600.0
DOWNLOAD_WAIT_S = 7 * 86400.0


@dataclass(frozen=True)
class _HostMeasurement:
    devices: list[Device]
    link: SlowestLink
    on_gpu: bool
    gpus_per_worker: int = 1


class CheckedHost(NamedTuple):
    """A host's recipe with its final workers. If the check `is_postponed`, the hosts must choose a layout first."""

    recipe: Recipe
    info: DataInfo
    is_postponed: bool = False


def check_with_layout(
    recipe: Recipe, run: RunFolder, *, resuming: bool, hosts: int = 1, is_range: bool = False, prefix: str = ""
) -> tuple[LayoutChoice, DataInfo]:
    """Choose a layout for this host's GPUs if one is needed, and run `check_start` with it.

    Args:
        hosts: The number of hosts in a dry run. They are assumed to equal this one, and to have fast links.
        is_range: Whether that number may change, which requires replicas.
        prefix: Precedes the line that names the choice.
    """
    has_gpus = recipe.workers > 1 and recipe.run.min_workers is None and bool(host_memory(recipe).gpus)
    may_split = (hosts > 1 or has_gpus) and not (is_range or recipe.parallel.auto or has_snapshots(run))
    with contextlib.suppress(LayoutNeeded):
        return LayoutChoice(), check_start(recipe, run, hosts=hosts, resuming=resuming, may_split=may_split)
    choice = _choose(recipe, [_measure_host(recipe, SlowestLink())] * hosts)
    heading = "Layout on equal hosts with fast links" if hosts > 1 else "Layout"
    print_line(f"{prefix}{heading}: {choice.reason}")
    return choice, check_start(choice.apply(recipe), run, hosts=hosts, resuming=resuming)


def check_or_postpone(recipe: Recipe, run: RunFolder, *, resuming: bool, may_split: bool) -> CheckedHost:
    """Check the inputs of one of several hosts, and split a frozen base over its GPUs if that is needed.

    Args:
        may_split: Whether the hosts can still choose a mesh together.
    """
    is_new = not has_snapshots(run)
    with open_data_once():
        if is_new:
            recipe = with_gpu_split(recipe)
        try:
            return CheckedHost(recipe, check_host(recipe, run, resuming=resuming, may_split=may_split and is_new))
        except LayoutNeeded as needed:
            print_line(
                "The model does not fit whole on this host. The hosts will choose a layout when all have joined."
            )
            return CheckedHost(recipe, needed.info, is_postponed=True)


def agree_layout(
    recipe: Recipe, run: RunFolder, group: HostGroup, order: Sequence[int], *, is_new: bool, is_postponed: bool
) -> LayoutChoice:
    """Return the layout that the first host chooses, and finish the checks. All hosts must call this.

    Args:
        order: The hosts in rank order.
        is_new: Whether no host has a snapshot. Otherwise the run keeps its layout.
        is_postponed: Whether this host has postponed its check.
    """
    choice = LayoutChoice()
    if is_new:
        own = _measure_host(recipe, _measure_link(group, order))
        hosts = parse_body(list[_HostMeasurement], group.gather_from_all(asdict(own)))
        if group.index == 0:
            choice = _choose(recipe, [hosts[index] for index in order])
            if choice.only_host is not None:
                choice = replace(choice, only_host=order[choice.only_host])
        choices = group.gather_from_all(asdict(choice), timeout_s=CHOICE_WAIT_S)
        choice = parse_body(LayoutChoice, choices[0])
        print_line(printable(f"Layout: {choice.reason}"))
    recipe = choice.apply(recipe)
    if choice.only_host is not None:
        group.all_gather(True, timeout_s=GATHER_S)  # No host leaves before the others have the choice.
        if group.index == choice.only_host:
            check_start(recipe, run, resuming=True)
            download_weights(recipe, hosts=1)
            record_layout(choice, run)
        return choice
    error = None
    try:
        if is_postponed:
            check_host(recipe, run, resuming=True, shows_data=False)
    except ConfigError as refusal:
        error = refusal
    own = [error.problem, error.next_step] if error else []
    refusals = parse_body(list[list[str]], group.gather_from_all(own, timeout_s=DOWNLOAD_WAIT_S))
    for name, texts in zip(group.names, refusals, strict=True):
        if texts:
            raise error or ConfigError(printable(f"{name}: {texts[0]}"), next_step=printable(texts[-1]))
    if group.index == order[0]:
        record_layout(choice, run)
    return choice


def record_layout(choice: LayoutChoice, run: RunFolder) -> None:
    """Write a choice to rank 0's decision log, with the rank speeds used to partition a pipeline."""
    if choice.settings is None:
        return
    from trainingkit.trainer.balance.stages import UNEQUAL_SPEED_RATIO, record_speeds

    run.create()
    with run.written():
        decisions.record(run.decisions, step=0, choice=LAYOUT_CHOICE, value=choice.settings, reason=choice.reason)
    if "pipeline" in choice.settings and max(choice.speeds) > UNEQUAL_SPEED_RATIO * min(choice.speeds):
        record_speeds(run, choice.speeds, step=0, reason="measured at the start, with a matmul")


def _measure_link(group: HostGroup, order: Sequence[int]) -> SlowestLink:
    """Measure the link from the previous host of a ring. All hosts must call this."""
    link = SlowestLink()
    with open_endpoints(group) as endpoints:
        source = endpoints[order[order.index(group.index) - 1]]
        with contextlib.suppress(OSError):  # The other hosts' measurements remain.
            if source.address is not None:
                bits, round_trips_s = measure_download(source.address, source.token, LINK_WARMUP_S, LINK_TRIAL_S)
                link = SlowestLink(bits / 8, min(round_trips_s) / 2)
        group.gather_from_all(True)  # This host's server must stay open until the next host has measured.
    return link


def _measure_host(recipe: Recipe, link: SlowestLink) -> _HostMeasurement:
    import torch

    from trainingkit.cluster.probe.devices import matmul_flops, measure_gpus
    from trainingkit.precision.compute import DTYPES
    from trainingkit.trainer.memory.layouts import host_devices
    from trainingkit.trainer.setup.prepare_model import predicted_compute

    gpus_per_worker = recipe.gpus_per_worker or 1
    if host_memory(recipe.with_worker_per_gpu()).gpus:
        recipe = recipe.with_worker_per_gpu()
    else:
        gpus_per_worker = 1
    host = host_memory(recipe)
    speeds = None
    if not host.gpus:
        threads = torch.get_num_threads()
        dtype = DTYPES[predicted_compute(recipe, on_gpu=False)]
        torch.set_num_threads(threads_per_worker(recipe.workers, wanted=recipe.run.threads or 0))
        speeds = [matmul_flops(torch.device("cpu"), dtype, host.ram)] * recipe.workers
        torch.set_num_threads(threads)
    elif measured := measure_gpus(recipe.workers):
        host = host._replace(gpus=tuple(free for free, _ in measured))
        speeds = [flops for _, flops in measured]
    return _HostMeasurement(host_devices(recipe, host, speeds), link, bool(host.gpus), gpus_per_worker)


def _choose(recipe: Recipe, hosts: Sequence[_HostMeasurement]) -> LayoutChoice:
    link = SlowestLink(min(each.link.rate for each in hosts), max(each.link.latency_s for each in hosts))
    gpus_per_worker = [each.gpus_per_worker for each in hosts]
    return choose_layout(recipe, Hardware([each.devices for each in hosts], link, hosts[0].on_gpu, gpus_per_worker))
