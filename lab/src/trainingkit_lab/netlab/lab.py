"""`Lab`, the public interface to an emulated network."""

from __future__ import annotations

import dataclasses
import errno
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Self

import trainingkit
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit_lab.netlab import wire
from trainingkit_lab.netlab.capture import Capture
from trainingkit_lab.netlab.disks import HostDisk
from trainingkit_lab.netlab.job import JobResult, LineSink, rank_variables, run_job
from trainingkit_lab.netlab.process import HostProcess, open_streams
from trainingkit_lab.netlab.relay import RELAY_BPS, RELAY_LOSSY_BPS, RelayCounters
from trainingkit_lab.netlab.spec import (
    PRIVATE_ADDRESS,
    LabSpec,
    format_rate,
    host_address,
    host_name,
    parse_rate,
    plan_links,
)
from trainingkit_lab.netlab.users import change_owner, find_user

CLOSE_TIMEOUT_S = 10.0
FIRST_PORT = 29500


@dataclass(frozen=True)
class Counters:
    """The traffic counters of a host's interface since the lab started, including Ethernet headers.

    TCP passes segments of up to 64 kB to the interface, so these counters include one header per segment. The rate
    limit instead counts one header per frame.

    Args:
        at_s: The `time.monotonic` timestamp of the reading, for computing a rate from two readings.
    """

    at_s: float
    sent_bytes: int
    received_bytes: int
    sent_packets: int
    received_packets: int
    sent_dropped: int
    received_dropped: int


class Lab:
    """Emulated hosts and links, which are removed when the `with` block ends or this process dies.

    Example:
        with Lab(LabSpec(hosts=4, link="100mbit", delay_s=0.02)) as lab:
            server = lab.run(0, ["iperf3", "-s"])
            lab.launch([sys.executable, "train.py"])

    Raises:
        ClusterError: If this machine cannot create a lab.
    """

    def __init__(self, spec: LabSpec) -> None:
        if spec.disks is not None:
            spec = dataclasses.replace(spec, disks=str(Path(spec.disks).resolve()))
        self.spec = spec
        for host in self.hosts if spec.disks is not None else ():
            self.disk(host).create()
        self._lock = threading.Lock()
        self._port = FIRST_PORT
        self._socket, holder_end = wire.socket_pair()
        with holder_end:
            self._holder = _start_holder(holder_end.fileno())
        try:
            started = self._request(dataclasses.asdict(spec))
        except BaseException:
            self.close()
            raise
        self.netem: bool = started["netem"]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill the lab's programs and remove its hosts and links. Safe to call twice."""
        self._socket.close()
        try:
            self._holder.wait(CLOSE_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._holder.kill()
            self._holder.wait()

    @property
    def hosts(self) -> range:
        """The hosts' numbers."""
        return range(self.spec.hosts)

    @property
    def notes(self) -> tuple[str, ...]:
        """Warnings about links whose rate exceeds what the user-space relay can carry."""
        notes = []
        for index, link in enumerate(() if self.netem else plan_links(self.spec)):
            max_bps = RELAY_LOSSY_BPS if link.loss else RELAY_BPS
            rates = (link.rate_bps, link.upload_bps) if index in self.hosts else (link.rate_bps,)
            too_fast = [rate for rate in rates if rate is None or rate > max_bps]
            if too_fast and not link.is_unimpaired:
                notes.append(
                    f"Link {link.far} is set to {format_rate(too_fast[0])}, but this kernel has no netem, and the "
                    f"relay that adds delay and loss carries about {format_rate(max_bps)}."
                )
        return tuple(notes)

    def name(self, host: int) -> str:
        """Return a host's name, which the other hosts can resolve."""
        return host_name(self._validate_host(host))

    def address(self, host: int) -> str:
        """Return the IPv4 address at which the others see a host. Behind NAT, it is the router's."""
        return host_address(self._validate_host(host))

    def private_address(self, host: int) -> str:
        """Return the address of a host's own interface, which differs from `address` only behind NAT."""
        return PRIVATE_ADDRESS if host in self.spec.nat else self.address(host)

    def disk(self, host: int) -> HostDisk:
        """Return the host's disk, whose files the caller can read and write directly."""
        if self.spec.disks is None:
            raise ConfigError(
                "The hosts of this lab have no disks of their own.",
                field="disks",
                next_step="Create the lab with LabSpec(disks=FOLDER).",
            )
        return HostDisk(Path(self.spec.disks, self.name(host)))

    def erase_disk(self, host: int) -> None:
        """Replace the host's disk with an empty one."""
        shutil.rmtree(self.disk(host).root)
        self.disk(host).create()

    def run(
        self,
        host: int,
        argv: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        cwd: str | Path | None = None,
        stdin: int | IO[Any] | None = None,
        stdout: int | IO[Any] | None = None,
        stderr: int | IO[Any] | None = None,
        user: str | None = None,
        visible: Iterable[str | Path] = (),
    ) -> HostProcess:
        """Start a program on a host. With separate disks, `cwd` is relative to that host's working folder.

        Args:
            env: The program's complete environment. Defaults to that of this process.
            stdin, stdout, stderr: As for `subprocess.Popen`: a file, a descriptor, PIPE, DEVNULL or, for stderr,
                STDOUT. By default, stdin is /dev/null, and stdout and stderr are inherited.
            user: The account that runs the program and becomes the owner of the host's disk. This requires root.
            visible: Folders that `user` can reach even if their parents are closed to it. The host's disk and this
                Python installation always can be reached.

        Raises:
            ClusterError: If the program cannot be started, or the lab has shut down.
        """
        env = os.environ if env is None else env
        if self.spec.disks is not None:
            env, cwd = self.disk(host).environment(env), self.disk(host).work / (cwd or "")
        request: dict[str, Any] = {
            "do": "run",
            "host": self._validate_host(host),
            "argv": list(argv),
            "env": dict(env),
            "cwd": str(cwd or Path.cwd()),
        }
        if user is not None:
            account = find_user(user)
            folders = [str(Path(each).absolute()) for each in (sys.base_prefix, sys.prefix, *visible)]
            if self.spec.disks is not None:
                change_owner(self.disk(host).root, account)
                folders.append(str(self.disk(host).root))
            request["env"].update(USER=user, LOGNAME=user)
            request["user"] = {"uid": account.pw_uid, "gid": account.pw_gid, "visible": folders}
        with open_streams(stdin, stdout, stderr) as streams:
            answer = self._request(request, streams.theirs)
            status, pipes = streams.keep()
        return HostProcess(host, answer["pid"], status, self._signal, pipes)

    def wait(self, processes: Iterable[HostProcess], timeout_s: float | None = None) -> list[int]:
        """Return the processes' exit codes, or raise `ClusterError` after a total of `timeout_s` seconds."""
        until = None if timeout_s is None else time.monotonic() + timeout_s
        return [each.wait(None if until is None else max(0.0, until - time.monotonic())) for each in processes]

    def launch(
        self,
        argv: Sequence[str],
        *,
        world_size: int | None = None,
        env: Mapping[str, str] | None = None,
        cwd: str | Path | None = None,
        deadline_s: float | None = None,
        grace_s: float = 5.0,
        on_line: LineSink | None = None,
        check: bool = True,
        user: str | None = None,
    ) -> JobResult:
        """Run a program as a distributed job, with rank r on host r and torchrun's environment.

        This sets RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, GROUP_RANK, MASTER_ADDR, MASTER_PORT (different for
        each launch), GLOO_SOCKET_IFNAME, NCCL_SOCKET_IFNAME and TP_SOCKET_IFNAME, and also OMP_NUM_THREADS if it is
        unset.

        Args:
            world_size: The number of ranks. Defaults to one per host.
            env: Variables that are added to this process's environment.
            deadline_s: Seconds after which all ranks are killed.
            grace_s: Seconds between SIGTERM and SIGKILL for the remaining ranks after one has failed.
            on_line: Called with (rank, "stdout" or "stderr", line) for each line of output.
            check: Whether to raise if the job fails. Otherwise, the failure is only reported in the result.
            user: The account that runs the ranks, as for `run`.

        Raises:
            ClusterError: If a rank fails or the deadline passes. It includes the stderr of the first rank that failed.
        """
        ranks = self.spec.hosts if world_size is None else world_size
        if not 1 <= ranks <= self.spec.hosts:
            raise ConfigError(
                "A lab runs at most one rank on each host.",
                field="world_size",
                found=ranks,
                expected=f"1 to {self.spec.hosts}",
                next_step="Make a lab with more hosts, or start fewer ranks.",
            )
        with self._lock:
            self._port += 1
        port = self._port

        def start(rank: int) -> HostProcess:
            own = rank_variables(rank, ranks, self.address(0), port, given=os.environ)
            variables = {**os.environ, **own, **(env or {})}
            pipe = subprocess.PIPE
            return self.run(rank, argv, env=variables, cwd=cwd, stdout=pipe, stderr=pipe, user=user)

        result = run_job(map(start, range(ranks)), deadline_s, grace_s, on_line)
        if check:
            result.check()
        return result

    def counters(self, host: int) -> Counters:
        """Read the traffic counters of a host's interface."""
        return Counters(**self._request({"do": "counters", "host": self._validate_host(host)}))

    def capture(self, host: int) -> Capture:
        """Return a context manager that records both directions of a host's link, outside its NAT router."""
        (packets,) = self._request({"do": "capture", "host": self._validate_host(host)})["files"]
        os.set_inheritable(packets, False)
        return Capture(socket.socket(fileno=packets))

    def relay_counters(self) -> dict[str, RelayCounters]:
        """Return the statistics of each delay relay, keyed by its link's switch-side device. Empty without relays."""
        links = plan_links(self.spec)
        answer = self._request({"do": "relay"})
        return {links[int(index)].far: RelayCounters(**values) for index, values in answer.items()}

    def set_rate(self, host: int, rate: str, *, upload: str | None = None) -> None:
        """Change the rate of a host's link. `upload` defaults to `rate`. A new burst size empties the queues."""
        self._set_rate([self._validate_host(host)], rate, upload or rate)

    def set_between(self, rate: str) -> None:
        """Change the rate of every island's uplink."""
        uplinks = [index for index, link in enumerate(plan_links(self.spec)) if link.host is None]
        self._set_rate(uplinks, rate, rate)

    def set_connected(self, host: int, connected: bool) -> None:
        """Cut or restore a host's link. A cut link drops all packets, but the host's interface stays up."""
        self._request({"do": "connect", "host": self._validate_host(host), "connected": connected})

    def signal_host(self, host: int, number: int) -> None:
        """Signal every process on a host. SIGKILL simulates a crash of all its programs, and SIGSTOP a freeze."""
        self._request({"do": "signal_host", "host": self._validate_host(host), "signal": int(number)})

    def _set_rate(self, links: list[int], rate: str, upload: str) -> None:
        rates = {"rate_bps": parse_rate(rate, field="rate"), "upload_bps": parse_rate(upload, field="upload")}
        self._request({"do": "rate", "links": links, **rates})

    def _signal(self, pid: int, number: int, group: bool) -> None:
        self._request({"do": "signal", "pid": pid, "signal": int(number), "group": group})

    def _validate_host(self, host: int) -> int:
        if host not in self.hosts:
            raise ConfigError(
                "There is no such host.",
                field="host",
                found=host,
                expected=f"0 to {self.spec.hosts - 1}",
                next_step="Choose one of these, or make a lab with more hosts.",
            )
        return host

    def _request(self, request: dict[str, Any], files: Sequence[int] = ()) -> dict[str, Any]:
        with self._lock:
            try:
                wire.send(self._socket, request, files)
                received = wire.receive(self._socket)
            except OSError as error:
                raise _request_error(error) from error
        if received is None:
            raise _request_error(None)
        answer, returned = received
        return wire.unpack({**answer, "files": returned} if returned else answer)


def _start_holder(end: int) -> subprocess.Popen[bytes]:
    roots = [str(Path(trainingkit.__file__).parents[1]), str(Path(__file__).parents[2])]
    paths = [*roots, *filter(None, [os.environ.get("PYTHONPATH")])]
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "trainingkit_lab.netlab.holder", str(end), str(os.getpid())],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
        pass_fds=(end,),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        start_new_session=True,
    )


def _request_error(error: OSError | None) -> ClusterError:
    if error is not None and error.errno == errno.EMSGSIZE:
        return ClusterError(
            "The command and its environment are too long.",
            field="argv, env",
            found=error.strerror,
            next_step="Pass long texts in a file, or a smaller env.",
        )
    return ClusterError(
        "The network lab has shut down: it was closed, or its holder process was killed.",
        field="lab",
        found=None if error is None else error.strerror,
        next_step="Create a new lab.",
    )
