"""Start a benchmark's commands on emulated hosts with separate disks, and observe their output and exit codes."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path

from trainingkit.cluster.network import DEFAULT_PORT
from trainingkit.cluster.tunnel.invitation import INVITATION_VARIABLE
from trainingkit.core.errors import ClusterError
from trainingkit.core.files import cache_folder
from trainingkit.core.logging import VERBOSE_VARIABLE
from trainingkit.core.runfolder import RunFolder
from trainingkit_lab.cpucap import capped
from trainingkit_lab.netlab import HostProcess, Lab, LabSpec, PortMapping
from trainingkit_lab.netlab.job import rank_variables

CommandWrapper = Callable[[Sequence[str]], Sequence[str]]

DIRECT, HUB, RELAY = "direct", "hub", "relay"
"""How hosts reach each other: directly, or from behind NAT through the first host or through a relay."""
TRAININGKIT = (sys.executable, "-m", "trainingkit")
RECIPE, RUN_FOLDER = "recipe.toml", "runs/chaos"
START_S = 240.0
HANG_S = 120.0
"""A run hangs if it has not recovered after this time."""
POLL_S = 0.05
FAILURE_CODES = (1, 2)
PUBLIC_PORT = 40123
INVITATION = re.compile(r"trainingkit join (\w+://\S+)\s")


class Hang(Exception):
    """The run stopped making progress."""


class LabLauncher:
    """Starts one command at a time on each host of a lab.

    Args:
        folder: Receives each host's output.
        series: The name of the run in error messages.
        route: `DIRECT`, `HUB` or `RELAY`, for which `lab_spec` has described the lab.
        env: The commands' environment. Defaults to that of this process.

    Attributes:
        hub: The host that the others dial under an invitation. A relay is the lab's last host, and does not train.
        alive: The hosts that should be training.
        processes: The latest command of each host.
    """

    def __init__(
        self, lab: Lab, folder: Path, series: str, route: str = DIRECT, env: Mapping[str, str] | None = None
    ) -> None:
        self.lab = lab
        self.hub = lab.hosts[-1] if route == RELAY else 0
        self.alive = set(lab.hosts[:-1] if route == RELAY else lab.hosts)
        self.processes: dict[int, HostProcess] = {}
        self._folder, self._series, self._route = folder, series, route
        self._env = {name: value for name, value in (env or os.environ).items() if name != INVITATION_VARIABLE}
        self._env[VERBOSE_VARIABLE] = "1"  # Benchmarks read details from the hosts' output.
        self._size = self._invitation = ""
        self._commands: dict[int, tuple[Sequence[str], bool]] = {}

    @property
    def running(self) -> bool:
        """Whether the command of any host in `alive` is still running."""
        return None in self.exit_codes()

    def run_folder(self, host: int) -> RunFolder:
        """Return a host's run folder."""
        return RunFolder(self.lab.disk(host).work / RUN_FOLDER)

    def output(self, host: int) -> str:
        """Return what a host's commands have printed."""
        return (self._folder / f"host-{host}.log").read_text(encoding="utf-8", errors="replace")

    def start(self, host: int, argv: Sequence[str], *, invited: bool = False, stdin: int | None = None) -> None:
        """Start a command on a host. With `invited`, pass the run's invitation in an environment variable."""
        env = self._env | ({INVITATION_VARIABLE: self._invitation} if invited else {})
        with (self._folder / f"host-{host}.log").open("a") as log:
            self.processes[host] = self.lab.run(host, argv, env=env, stdin=stdin, stdout=log, stderr=log)
        self._commands[host] = argv, invited

    def start_ranks(self, arguments: Sequence[str], wraps: Sequence[CommandWrapper], stdin: int | None = None) -> None:
        """Run Python with `arguments` on each host, with the environment variables that torchrun would set."""
        for host, wrap in enumerate(wraps):
            variables = rank_variables(host, len(wraps), self.lab.address(0), DEFAULT_PORT, given=self._env)
            self.start(host, wrap(["env", *map("=".join, variables.items()), sys.executable, *arguments]), stdin=stdin)

    def share_caches(self, host: int, names: Sequence[str]) -> None:
        """Symlink the named cache folders of this machine, such as "samples", into an emulated host's home folder."""
        (caches := self.lab.disk(host).home / ".cache" / "trainingkit").mkdir(parents=True)
        for name in names:
            cache_folder(name).mkdir(parents=True, exist_ok=True)
            (caches / name).symlink_to(cache_folder(name).absolute())

    def repeat_command(self, host: int) -> None:
        """Wait until a host's command has ended, and start it again unchanged, as a service manager does."""
        self.until(lambda: self.processes[host].poll() is not None, "end of the command", hosts=[host])
        argv, invited = self._commands[host]
        self.start(host, argv, invited=invited)

    def exit_codes(self) -> list[int | None]:
        """Return the exit code of each host in `alive`, or None if its command is running."""
        return [self.processes[host].poll() for host in sorted(self.alive)]

    def launch(
        self, size: str, wraps: Sequence[CommandWrapper] | None = None, arguments: Sequence[str] = (RECIPE,)
    ) -> None:
        """Start `train --hosts size` on host 0 and `join` on the others. `wraps[i]` wraps host i's command.

        An empty `size` starts an open run. The recipe in `arguments` must set `run.folder` to `RUN_FOLDER`.
        """
        self._size, wraps = size, wraps or [list] * len(self.alive)
        train = [*TRAININGKIT, "train", *arguments, *(["--hosts", size] if size else [])]
        if self._route == DIRECT:
            self.start(0, wraps[0]([*train, "--trusted-network"] if size else train))
        elif self._route == HUB:
            self._start_hub(wraps[0]([*train, "--invite"]))
        else:
            self._start_hub([*TRAININGKIT, "relay"])
            self.start(0, wraps[0]([*train, "--invite"]), invited=True)
        for host in sorted(self.alive - {0}):
            self.join(host, wrap=wraps[host])

    def launch_script(self, arguments: Sequence[str], wraps: Sequence[CommandWrapper] | None = None) -> None:
        """Start `launch --hosts N --invite` on host 0, and let the others join and receive the script."""
        wraps = wraps or [list] * len(self.alive)
        options = ["--hosts", str(len(self.alive)), "--invite"]
        self._start_hub(wraps[0]([*TRAININGKIT, "launch", *options]), arguments)
        for host in sorted(self.alive - {0}):
            self.join(host, wrap=lambda argv, host=host: wraps[host]([*argv, "--allow-code"]))

    def restart_hub(self) -> None:
        """Start a killed hub or relay again, under the same invitation."""
        if self._route == RELAY:
            self.start(self.hub, [*TRAININGKIT, "relay", *self._hub_options()])
        else:
            self.start(0, [*TRAININGKIT, "resume", RUN_FOLDER, "--hosts", self._size, "--invite", *self._hub_options()])

    def join(self, host: int, *, through: int = 0, wrap: CommandWrapper = list) -> None:
        """Start `join` on a host, with the invitation, or else with the address of the host `through`."""
        address = [] if self._invitation else [self.lab.address(through)]
        self.start(host, wrap([*TRAININGKIT, "join", *address, "--folder", RUN_FOLDER]), invited=not address)

    def until[T](
        self, condition: Callable[[], T], description: str, *, deadline_s: float = HANG_S, hosts: Collection[int] = ()
    ) -> T:
        """Poll `condition` and return its first truthy value.

        Raises:
            Hang: At the deadline, or if a command fails or all have ended on `hosts`, which defaults to `alive`.
        """
        end_s, hosts = time.monotonic() + deadline_s, sorted(hosts or self.alive)
        while True:
            codes = {host: self.processes[host].poll() for host in hosts}
            failed = [host for host, code in codes.items() if code in FAILURE_CODES]
            running = None in codes.values() and not failed
            if value := condition():
                return value
            if not running or time.monotonic() > end_s:
                output = INVITATION.sub("", self.output((failed or hosts)[0]))
                lines = output.replace(str(self._folder), "").strip().splitlines()[-3:]
                why = f"within {deadline_s:.0f} s" if running else "before the commands ended"
                raise Hang(f"no {description} {why}; last output: {' '.join(lines)}")
            time.sleep(POLL_S)

    def failure(self, host: int, found: str) -> ClusterError:
        """Return the error for a host whose command has failed, with the end of its output."""
        lines = INVITATION.sub("", self.output(host)).strip().splitlines()[-25:]
        return ClusterError(
            "A run of the benchmark failed. Its last output:\n" + "\n".join(lines),
            field=self._series,
            found=found,
            next_step="Fix the cause, and run the command again. --json keeps the finished measurements.",
        )

    def _start_hub(self, argv: Sequence[str], last: Sequence[str] = ()) -> None:
        """Start the command that accepts the other hosts, and read the invitation that it prints."""
        self.start(self.hub, [*argv, *self._hub_options(), *last])
        with self._translate_startup_hang():
            printed = self.until(
                lambda: INVITATION.findall(self.output(self.hub)), "invitation", deadline_s=START_S, hosts=[self.hub]
            )
        self._invitation = printed[0]

    def _hub_options(self) -> list[str]:
        port = PUBLIC_PORT if self.hub in self.lab.spec.nat else DEFAULT_PORT
        return ["--listen", f":{DEFAULT_PORT}", "--public", f"{self.lab.address(self.hub)}:{port}"]

    @contextlib.contextmanager
    def _translate_startup_hang(self) -> Iterator[None]:
        try:
            yield
        except Hang as error:
            raise ClusterError(
                "A run of the benchmark did not start.",
                field=self._series,
                found=str(error),
                next_step="Fix the cause, and run it again. `bench chaos` and `scale` keep logs with --folder.",
            ) from error


def lab_spec(route: str, links: Sequence[str], *, delay_s: float = 0.0, loss: float = 0.0) -> LabSpec:
    """Return a `LabSpec` with one host per link. Indirect routes put all hosts behind NAT and forward one port."""
    spec = LabSpec(hosts=len(links), links=tuple(links), delay_s=delay_s, loss=loss)
    mapping = PortMapping(spec.hosts - 1 if route == RELAY else 0, PUBLIC_PORT, DEFAULT_PORT)
    return spec if route == DIRECT else dataclasses.replace(spec, nat=tuple(range(spec.hosts)), ports=(mapping,))


@contextlib.contextmanager
def cpu_share(share: float, core: int | None = None) -> Iterator[CommandWrapper]:
    """Yield a command wrapper that limits CPU use to `share` of a core. `core` optionally pins it to one core.

    Raises:
        ClusterError: If there are too few cores, or the limit cannot be set.
    """
    cores = sorted(os.sched_getaffinity(0))
    if core is not None and core >= len(cores):
        raise ClusterError(
            f"This benchmark needs {core + 1} cores.", found=len(cores), next_step="Use a larger machine."
        )
    pinned = [] if core is None else ["taskset", "--cpu-list", str(cores[core])]
    if pinned and share == 1:
        yield lambda argv: [*pinned, *argv]
        return
    # `cat` waits for its input, which keeps the cgroup alive while no command runs.
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as holder, capped(holder.pid, share) as cap:
        yield lambda argv: cap.command([*pinned, *argv])
