"""Start a multi-host run, as its first host (`--hosts`) or as a joining one (`join`)."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from trainingkit.cli.recipe_options import HostOptions
from trainingkit.cli.train.elastic_host import run_elastic_host
from trainingkit.cli.train.host_job import HostJob
from trainingkit.cli.train.output import conclude, ignore_stop_signals, print_line, run_interruptibly
from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.interface import host_addresses
from trainingkit.cluster.network import DEFAULT_PORT, Address
from trainingkit.cluster.rank import HostSlot
from trainingkit.config.changed_settings import SettingChange
from trainingkit.config.recipe import Recipe, save_recipe
from trainingkit.core import toml
from trainingkit.core.errors import ClusterError, RunFolderError, TrainingKitError
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.checks import announce_checks, check_host, show_warnings
from trainingkit.launch.host_record import HostRecord
from trainingkit.launch.lobby import Lobby, LobbyClient
from trainingkit.launch.offer import Offer, local_recipe, local_run_folder, shared_table
from trainingkit.launch.supervisor import preload_workers
from trainingkit.launch.worker_count import with_host_workers

ANSWER_S = 3.0


def coordinate_run(
    recipe: Recipe, run: RunFolder, options: HostOptions, *, resuming: bool, changes: Sequence[SettingChange]
) -> int:
    """Wait for the other hosts, train with them, and return the exit code.

    Args:
        changes: The settings that this resume changes.
    """
    hosts, listen, fewest = options.count, options.listen, options.fewest
    with contextlib.closing(Lobby(listen, print_line)) as lobby:
        announce_checks()
        info = check_host(recipe, run, resuming=resuming)
        show_warnings(info)
        offer = Offer(shared_table(recipe), run.root.name, uuid.uuid4().hex, resuming, fewest, hosts if fewest else 0)
        with _lock_folder(run, offer.launch_id):
            is_default = listen == Address("", DEFAULT_PORT)
            replace(HostRecord.read(run), listen="" if is_default else str(listen)).write(run)
            where = "the other machine" if hosts == 2 else f"each of the other {hosts - 1} machines"
            print_line(f"Run this on {where}:\n  trainingkit join {lobby.address}")
            if not listen.host and (others := host_addresses()[1:]):
                print_line(f"To use another address of this machine, restart with --listen: {', '.join(others)}")
            group = lobby.wait_for_hosts(hosts, asdict(offer), fewest=fewest, last_call_s=recipe.membership.start_s)
            return HostJob(group, recipe, run, offer, owns_folder=True, port=lobby.address.port).run(info, changes)


def join_run(address: Address, overrides: Sequence[str], *, folder: Path | None, allow_code: bool) -> int:
    """Receive the recipe from `address`, train with the other hosts, and return the exit code."""
    preload_workers()
    with contextlib.closing(LobbyClient(address, print_line)) as lobby, contextlib.ExitStack() as stack:
        offer = parse_body(Offer, lobby.receive_offer())
        try:
            run = local_run_folder(offer, folder)
            recipe = local_recipe(offer, run, overrides, allow_code=allow_code)
            recipe = with_host_workers(recipe, overrides, keep="workers" in recipe.model_fields_set)
            print_line(printable(f"Recipe from {address}, with this host's paths:\n\n{_format_recipe(recipe)}"))
            announce_checks()
            info = check_host(recipe, run, resuming=offer.resuming)
            owns_folder = stack.enter_context(_lock_folder(run, offer.launch_id))
        except TrainingKitError as error:
            lobby.report_failure(error.problem)
            raise
        show_warnings(info)
        if offer.members:
            late = partial(_join_late, address, lobby.local_ip, recipe, run, offer, owns_folder=owns_folder)
            return run_interruptibly(run, late, otherwise="join again")
        job = HostJob(lobby.wait_for_start(), recipe, run, offer, owns_folder=owns_folder)
        return run_interruptibly(run, lambda: job.run(info), otherwise="train again")


def _format_recipe(recipe: Recipe) -> str:
    """Return the recipe as TOML, without most defaults and without settings that others override."""
    table = recipe.model_dump(mode="json", exclude_defaults=True)
    if recipe.lora.rank:
        table["lora"] = recipe.lora.model_dump(mode="json")
    if table.get("schedule", {}).get("warmup_share") is not None:
        table["schedule"].pop("warmup_steps", None)
    return toml.dump(table)


def _join_late(address: Address, ip: str, recipe: Recipe, run: RunFolder, offer: Offer, *, owns_folder: bool) -> int:
    """Join a run that is training. Its members are looked up again, since loading the model may have taken long."""
    with (
        contextlib.suppress(ClusterError),
        contextlib.closing(LobbyClient(address, print_line, timeout_s=ANSWER_S)) as again,
    ):
        offer = replace(offer, members=[*parse_body(Offer, again.receive_offer()).members, *offer.members])
    if owns_folder:
        with run.written():
            save_recipe(run, recipe)
    print_line("The run is already training. This host starts alone, catches up, and is then admitted.")
    slot = HostSlot(0, recipe.workers, ip, DEFAULT_PORT, ip)
    verdict = run_elastic_host(recipe, run, offer, slot, port=DEFAULT_PORT, owns_folder=owns_folder)
    with ignore_stop_signals():
        return conclude(run, verdict)


@contextlib.contextmanager
def _lock_folder(run: RunFolder, launch_id: str) -> Iterator[bool]:
    """Lock the run folder. Yield False if another host of this launch has locked it first, on a shared disk."""
    is_new = not run.root.exists()
    run.create()
    with contextlib.ExitStack() as stack:
        owns_folder = False
        wait_s = 0.0 if HostRecord.read(run).launch_id == launch_id else RELEASE_WAIT_S
        try:
            stack.enter_context(run.locked(wait_s=wait_s, shared=True))
            owns_folder = True
        except RunFolderError:
            if HostRecord.read(run).launch_id != launch_id:
                raise
            stack.enter_context(run.locked(joins=True))
        if owns_folder:
            replace(HostRecord.read(run), launch_id=launch_id, listen="").write(run)
        try:
            yield owns_folder
        except TrainingKitError:
            if is_new and owns_folder and not run.recipe.exists():
                run.remove_unused()
            raise
