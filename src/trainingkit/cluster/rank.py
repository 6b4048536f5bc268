"""Read this process's rank, local rank and launcher from the environment.

The same command works under torchrun, srun, MPI launchers (mpirun, mpiexec, jsrun) and TrainingKit's own launcher. The
variables of MPI and SLURM are first translated into torchrun's. Without a launcher there is one process and no process
group.
"""

from __future__ import annotations

import json
import os
import re
import zlib
from collections.abc import Mapping
from dataclasses import dataclass

from trainingkit.core.errors import ClusterError

HOST_SLOT = "TRAININGKIT_HOST_SLOT"
"""The environment variable that passes a `HostSlot` to the workers, as JSON."""
OWN_LAUNCH = "TRAININGKIT_LAUNCH"
"""The environment variable by which workers recognize TrainingKit's own launcher."""

MPI_LAUNCHERS = (
    # rank, world size, local rank, local world size
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("JSM_NAMESPACE_RANK", "JSM_NAMESPACE_SIZE", "JSM_NAMESPACE_LOCAL_RANK", "JSM_NAMESPACE_LOCAL_SIZE"),
    ("MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE", "MV2_COMM_WORLD_LOCAL_RANK", "MV2_COMM_WORLD_LOCAL_SIZE"),
    ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
)
"""The variable names of Open MPI, IBM jsrun, MVAPICH, and MPICH or Intel MPI."""
MPI_RANKS_WITHOUT_SIZE = ("PMIX_RANK", "PALS_RANKID")
"""Rank variables of launchers that do not export the world size."""
MPI_JOB_NAMES = ("PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid", "OMPI_MCA_orte_ess_jobid", "PMI_JOBID", "LSB_JOBID")
MPI_DEFAULT_PORT = 29500
FIRST_SPECIAL_STEP = 0xFFFFFFF0
"""Step IDs from this value up denote the batch script or an salloc shell, not an srun step."""


@dataclass(frozen=True)
class Place:
    """A process's rank and rendezvous settings.

    Args:
        launcher: "none", "trainingkit", "torchrun", "srun", "mpirun", or "script" if the script created the group.
        attempt: How often the launcher has restarted this host's workers. Hosts may disagree on this, so
            `cluster.rendezvous` tells restarts apart by a unique name for each rendezvous.
        max_restarts: The launcher's limit on restarts.
        agent_store: Whether the launcher serves the store, which then outlives the workers.
        hosts_known: Whether the launcher set the local rank and size. Otherwise the rendezvous determines them.
        job: Distinguishes this job from others that use the same port.
    """

    rank: int
    world_size: int
    local_rank: int
    local_world_size: int
    launcher: str
    master_addr: str = "127.0.0.1"
    master_port: int = 0
    attempt: int = 0
    max_restarts: int = 0
    agent_store: bool = False
    hosts_known: bool = True
    job: str = ""

    @property
    def alone(self) -> bool:
        """Whether the process runs without a launcher, and therefore without a process group."""
        return self.launcher == "none"


ALONE = Place(0, 1, 0, 1, "none")


@dataclass(frozen=True)
class HostSlot:
    """One host's ranks and address in a run started with `--hosts`.

    Args:
        first_rank: The global rank of the host's first worker.
        local_addr: The host's IP address on the network that connects the hosts.
    """

    first_rank: int
    world_size: int
    master_addr: str
    master_port: int
    local_addr: str


def apply_host_slot() -> None:
    """In a multi-host run, replace the launcher's per-host rank variables with the global values."""
    if HOST_SLOT in os.environ:
        slot = HostSlot(**json.loads(os.environ.pop(HOST_SLOT)))
        os.environ.update(
            RANK=str(slot.first_rank + _int_variable(os.environ, "LOCAL_RANK")),
            WORLD_SIZE=str(slot.world_size),
            MASTER_ADDR=slot.master_addr,
            MASTER_PORT=str(slot.master_port),
        )


def find_place(env: Mapping[str, str] | None = None) -> Place:
    """Read torchrun's variables, or else MPI's, or else SLURM's. MPI comes first because it may run inside SLURM.

    Raises:
        ClusterError: If a required variable is missing or invalid.
    """
    env = os.environ if env is None else env
    if "RANK" in env and "WORLD_SIZE" in env:
        return _from_torchrun(env, "trainingkit" if env.get(OWN_LAUNCH) else "torchrun")
    for launcher, read in (("mpirun", _mpi_variables), ("srun", _slurm_variables)):
        if (variables := read(env)) is not None:
            return _from_torchrun(variables, launcher)
    return ALONE


def _from_torchrun(env: Mapping[str, str], launcher: str) -> Place:
    rank, world_size = _int_variable(env, "RANK"), _int_variable(env, "WORLD_SIZE")
    if not 0 <= rank < world_size:
        raise ClusterError(
            "RANK is out of range for WORLD_SIZE.",
            field="RANK",
            found=rank,
            expected=f"0 to {world_size - 1}",
            next_step="Start with torchrun, or unset RANK and WORLD_SIZE for a single process.",
        )
    if "MASTER_ADDR" not in env:
        raise ClusterError(
            "RANK is set but MASTER_ADDR is not, so the workers cannot connect.",
            field="MASTER_ADDR",
            found="nothing",
            expected="the host of rank 0",
            next_step="Start with torchrun, or unset RANK and WORLD_SIZE for a single process.",
        )
    port = _int_variable(env, "MASTER_PORT")
    if not 0 < port < 65536:
        raise ClusterError(
            "MASTER_PORT is not a valid port.",
            field="MASTER_PORT",
            found=port,
            expected="1 to 65535",
            next_step="With torchrun on one host, use --standalone instead of --master-port 0.",
        )
    return Place(
        rank=rank,
        world_size=world_size,
        local_rank=_int_variable(env, "LOCAL_RANK", 0),
        local_world_size=_int_variable(env, "LOCAL_WORLD_SIZE", 1),
        launcher=launcher,
        master_addr=env["MASTER_ADDR"],
        master_port=port,
        attempt=_int_variable(env, "TORCHELASTIC_RESTART_COUNT", 0),
        max_restarts=_int_variable(env, "TORCHELASTIC_MAX_RESTARTS", 0),
        agent_store=env.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
        hosts_known="LOCAL_RANK" in env and "LOCAL_WORLD_SIZE" in env,
        job=env.get("JOB", ""),
    )


def _int_variable(env: Mapping[str, str], name: str, default: int | None = None) -> int:
    text = env.get(name)
    if text is None and default is not None:
        return default
    try:
        return int(text or "")
    except ValueError:
        raise ClusterError(
            f"The environment variable {name} is needed to join the other workers.",
            field=name,
            found=repr(text),
            expected="a whole number",
            next_step="Start with torchrun or srun, or unset RANK and WORLD_SIZE for a single process.",
        ) from None


def _mpi_variables(env: Mapping[str, str]) -> dict[str, str] | None:
    """Translate MPI's environment variables into torchrun's. Return None unless MPI has started several ranks.

    Raises:
        ClusterError: If MASTER_ADDR is needed but unset, or the world size is unknown.
    """
    if "SLURM_STEP_ID" not in env:
        _require_world_size(env)
    for rank, ranks, local_rank, local_ranks in MPI_LAUNCHERS:
        is_used = rank in env and ranks in env and (local_rank in env or "SLURM_STEP_ID" not in env)
        if not is_used or env[ranks].strip() == "1":
            continue
        job = next((env[name] for name in MPI_JOB_NAMES if env.get(name)), "")
        variables = {
            "RANK": env[rank],
            "WORLD_SIZE": env[ranks],
            "MASTER_PORT": env.get("MASTER_PORT") or (_job_port(job) if job else str(MPI_DEFAULT_PORT)),
            "JOB": f"mpi {job}",
        }
        if local_rank in env and local_ranks in env:
            variables |= {"LOCAL_RANK": env[local_rank], "LOCAL_WORLD_SIZE": env[local_ranks]}
        variables["MASTER_ADDR"] = env.get("MASTER_ADDR") or _loopback_if_one_host(variables)
        return variables
    return None


def _job_port(job: str) -> str:
    """Derive a port from a job's name, so that jobs on one host do not collide."""
    return str(20000 + zlib.crc32(job.encode()) % 12000)


def _loopback_if_one_host(variables: Mapping[str, str]) -> str:
    if variables.get("LOCAL_WORLD_SIZE") == variables["WORLD_SIZE"]:
        return "127.0.0.1"
    raise ClusterError(
        "MASTER_ADDR is required when MPI starts ranks on several hosts.",
        field="MASTER_ADDR",
        found="nothing",
        expected="the host of rank 0",
        next_step="Export it: mpirun -x MASTER_ADDR=HOST -x MASTER_PORT=29500 ... (mpiexec: -genv NAME VALUE).",
    )


def _require_world_size(env: Mapping[str, str]) -> None:
    name = next((name for name in MPI_RANKS_WITHOUT_SIZE if name in env), None)
    if name is None or any(ranks in env for _, ranks, _, _ in MPI_LAUNCHERS):
        return
    raise ClusterError(
        "This launcher does not export the world size.",
        field="WORLD_SIZE",
        found=f"{name}={env[name]}",
        expected="RANK, WORLD_SIZE and MASTER_ADDR",
        next_step=f"Set RANK from {name}, WORLD_SIZE and MASTER_ADDR; or start with torchrun or srun.",
    )


def _slurm_variables(env: Mapping[str, str]) -> dict[str, str] | None:
    """Translate SLURM's variables into torchrun's. Return None for a single task, batch script or salloc shell.

    Each SLURM step is a separate job. SLURM_STEP_NUM_TASKS is preferred, because SLURM_NTASKS describes the whole
    allocation in an salloc shell.
    """
    step, tasks = env.get("SLURM_STEP_ID", ""), env.get("SLURM_STEP_NUM_TASKS") or env.get("SLURM_NTASKS", "1")
    if "SLURM_PROCID" not in env or not step or tasks.strip() == "1":
        return None
    if step.isdecimal() and int(step) >= FIRST_SPECIAL_STEP:
        return None
    job = f"slurm {env.get('SLURM_JOB_ID', '')}.{step}"
    variables = {
        "RANK": env["SLURM_PROCID"],
        "WORLD_SIZE": tasks,
        "MASTER_PORT": env.get("MASTER_PORT") or _job_port(job),
        "MASTER_ADDR": env.get("MASTER_ADDR")
        or first_host(env.get("SLURM_STEP_NODELIST") or env.get("SLURM_JOB_NODELIST", "")),
        "JOB": job,
    }
    per_node = tasks_per_node(env.get("SLURM_STEP_TASKS_PER_NODE") or env.get("SLURM_TASKS_PER_NODE", ""))
    node = env.get("SLURM_NODEID", "0")
    if "SLURM_LOCALID" in env and node.isdecimal() and int(node) < len(per_node):
        variables |= {"LOCAL_RANK": env["SLURM_LOCALID"], "LOCAL_WORLD_SIZE": str(per_node[int(node)])}
    return variables


def tasks_per_node(text: str) -> list[int]:
    """Expand SLURM's task counts, such as '2(x3),1' to [2, 2, 2, 1]. Invalid text gives an empty list."""
    counts: list[int] = []
    for part in filter(None, text.split(",")):
        match = re.fullmatch(r"(\d+)(?:\(x(\d+)\))?", part.strip())
        if match is None:
            return []
        counts += int(match[2] or 1) * [int(match[1])]
    return counts


def first_host(node_list: str) -> str:
    """Return the first host of a SLURM node list, such as 'gpu07' for 'gpu[07-09,12],x'."""
    match = re.match(r"([^,\[]+)(?:\[([0-9]+)[^\]]*\]([^,]*))?", node_list)
    if not match:
        raise ClusterError(
            "The SLURM node list cannot be read.",
            field="SLURM_STEP_NODELIST",
            found=repr(node_list),
            expected="for example node[01-04]",
            next_step="Set MASTER_ADDR to the host of rank 0.",
        )
    return match[1] + (match[2] or "") + (match[3] or "")
