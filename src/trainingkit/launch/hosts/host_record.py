"""The options of a run's first host, and the records of a run's latest launch in `hosts.json` and `script.json`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from trainingkit.cluster.network import Address
from trainingkit.core import toml
from trainingkit.core.files import write_atomic
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.json_files import read_report
from trainingkit.launch.workers.program import default_hash_seed
from trainingkit.upgrade.records import upgrade_host_record

if TYPE_CHECKING:
    from trainingkit.launch.hosts.invitations import InviteOptions

OPEN_RUN_HOSTS = 64
"""The most hosts that train together in an open run."""
GPU_VARIABLES = ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
"""The environment variables with which a user chooses the GPUs to lend."""
HostPart = Literal["first", "joined", ""]
"""Whether a host has started the run or has joined it. It is empty if the launch has not recorded that."""


@dataclass(frozen=True)
class HostOptions:
    """The values of `--hosts` and of the options that go with it.

    Args:
        count: N, or MAX of a range.
        min_hosts: MIN of a range, or 0.
        invite: None with `--trusted-network`.
    """

    count: int
    listen: Address
    min_hosts: int = 0
    invite: InviteOptions | None = None

    @property
    def is_open(self) -> bool:
        """Whether the run has `--invite` without `--hosts`."""
        return self.count == 1 and self.invite is not None


@dataclass(frozen=True)
class HostRecord:
    """The number of hosts in a run's latest launch, and this host's position among them.

    Args:
        hosts: The number of hosts, or MAX of a range.
        min_hosts: MIN of a range, or 0.
        position: This host's place in rank order. It is kept on resume, because per-rank state is on this disk.
        launch_id: Identifies the launch. If a joining host finds the current ID here, the folder is shared.
        listen: The address that `--listen` chose on this host, or "" for the default. A hub always records it.
        invited: Whether the launch used an invitation. The invitation itself is never recorded.
        public, share_data, share_model: The values of these options on this host.
        origin, run_name, machine: What a repeated command recognizes the run by (see `continuation`): the digests of
            the `train` command that started it here, its name among the hosts, and this machine's host name.
        is_open: Whether the run has `--invite` without `--hosts`. `hosts` is then only a limit.
        workers: The number of workers on each host, in rank order.
        refuses_links: Whether this host has joined with `--listen none`.
        invite_file: The file through which a hub passes on its invitation, if it must not print it.
        join_arguments: If the launch was a `join` with an invitation, the arguments that repeat it, without `--folder`.
        needs_all_hosts: Whether the others cannot continue without this host.
        gpu_variables: Those of `GPU_VARIABLES` that were set for its latest `join`.
    """

    hosts: int = 1
    position: int | None = None
    launch_id: str = ""
    min_hosts: int = 0
    listen: str = ""
    invited: bool = False
    public: str = ""
    share_data: bool = False
    share_model: bool = False
    origin: dict[str, str] = field(default_factory=dict, hash=False)
    run_name: str = ""
    machine: str = ""
    is_open: bool = False
    workers: tuple[int, ...] = ()
    refuses_links: bool = False
    part: HostPart = ""
    invite_file: str = ""
    join_arguments: tuple[str, ...] = ()
    needs_all_hosts: bool = False
    gpu_variables: dict[str, str] = field(default_factory=dict, hash=False)

    @property
    def has_joined(self) -> bool:
        """Whether the run is another machine's, which this one has joined."""
        return self.part == "joined"

    @property
    def option(self) -> str:
        """The value of `--hosts` that started the launch."""
        return f"{self.min_hosts}:{self.hosts}" if self.min_hosts else str(self.hosts)

    @property
    def resume_options(self) -> list[str]:
        """The command-line options that make `trainingkit resume` use the same host count and connection method."""
        if self.hosts == 1:
            return []
        if not self.invited:
            options = ["--hosts", self.option, "--trusted-network"]
            if self.listen:
                options += ["--listen", self.listen]
            return options
        options = []  # a hub reuses its --listen and a mapped --public by itself
        if not self.is_open:
            options += ["--hosts", self.option]
        options.append("--invite")
        if self.public == "auto":
            options += ["--public", self.public]
        if self.share_data:
            options.append("--share-data")
        if self.share_model:
            options.append("--share-model")
        return options

    @staticmethod
    def read(run: RunFolder) -> HostRecord:
        """Read the record. A missing or damaged file counts as a single-host run."""
        record = read_report(HostRecord, run.hosts) or HostRecord()
        return HostRecord(**upgrade_host_record(asdict(record)))

    def write(self, run: RunFolder) -> None:
        """Replace the record atomically."""
        with run.written():
            write_atomic(run.hosts, json.dumps(asdict(self)))


@dataclass(frozen=True)
class ScriptLayout:
    """How a script's files are arranged. Names are relative to their common root (see `sent_files`).

    Args:
        subfolder: The name of the working folder.
        project_files: The number of further files that `--share .` sends.
        folders: The folders without sent files, each with its `FileEntry.position`.
        import_roots: For each installed package that is sent, the folder from which it is imported.
        package_digests: The digest of each of the project's installed packages that is not sent.
    """

    subfolder: str = "."
    project_files: int = 0
    folders: dict[str, tuple[int, ...]] = field(default_factory=dict)
    import_roots: dict[str, str] = field(default_factory=dict)
    package_digests: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class ScriptRecord:
    """How this host runs a script.

    Args:
        command: The script and its arguments, as `find_program` takes them.
        folder: The absolute path of its working folder.
        share, overrides: The values of `--share` and `--set`.
        is_launched: Whether `launch` runs it, instead of `train` or `join`.
        hash_seed: The PYTHONHASHSEED of all workers.
        variables: The environment variables of `--env`.
        received, project_files: On a joining host, the script's layout and the names of the project's further files.
    """

    command: list[str]
    folder: str
    share: list[str] = field(default_factory=list)
    overrides: list[str] = field(default_factory=list)
    is_launched: bool = False
    hash_seed: int = field(default_factory=default_hash_seed)
    variables: dict[str, str] = field(default_factory=dict)
    received: ScriptLayout | None = None
    project_files: list[str] = field(default_factory=list)

    @property
    def received_root(self) -> Path:
        """The folder that holds all files of a received script."""
        depth = len(Path(self.received.subfolder).parts) if self.received else 0
        return Path(self.folder).parents[depth - 1] if depth else Path(self.folder)

    @property
    def import_roots(self) -> list[str]:
        """The folders of received packages, which take precedence over installed ones."""
        names = self.received.import_roots.values() if self.received else ()
        return [str(self.received_root / name) for name in dict.fromkeys(names)]

    def with_overrides(self, overrides: Sequence[str]) -> ScriptRecord:
        """Return the record with further settings, which take precedence."""
        return replace(self, overrides=[*self.overrides, *overrides])

    @staticmethod
    def read(run: RunFolder) -> ScriptRecord | None:
        """Read the record, or return None if the file is missing or damaged."""
        return read_report(ScriptRecord, run.script)

    def write(self, run: RunFolder) -> None:
        """Replace the record atomically."""
        with run.written():
            write_atomic(run.script, json.dumps(asdict(self)))


def has_data_per_host(run: RunFolder) -> bool:
    """Return whether a run's stored recipe sets `data.per_host`."""
    return run.recipe.is_file() and bool(toml.read(run.recipe).get("data", {}).get("per_host"))


def is_model_parallel(run: RunFolder) -> bool:
    """Return whether a run's stored recipe uses sharding, tensor parallelism or pipeline parallelism."""
    section = toml.read(run.recipe).get("parallel", {}) if run.recipe.is_file() else {}
    axes = ("shard", "context", "tensor", "pipeline")
    return isinstance(section, dict) and any(section.get(axis, 1) != 1 for axis in axes)
