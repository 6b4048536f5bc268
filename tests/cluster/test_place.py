"""A process's rank and world size are read from the environments of torchrun, SLURM and MPI."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trainingkit.cluster.rank import ALONE, OWN_LAUNCH, find_place, first_host, tasks_per_node
from trainingkit.core.errors import ClusterError

TORCHRUN = {
    "RANK": "5",
    "WORLD_SIZE": "8",
    "LOCAL_RANK": "1",
    "LOCAL_WORLD_SIZE": "4",
    "MASTER_ADDR": "node1",
    "MASTER_PORT": "29500",
    "TORCHELASTIC_RESTART_COUNT": "2",
    "TORCHELASTIC_USE_AGENT_STORE": "True",
}
SRUN = {
    "SLURM_PROCID": "3",
    "SLURM_STEP_ID": "0",
    "SLURM_NTASKS": "4",
    "SLURM_LOCALID": "1",
    "SLURM_STEP_NODELIST": "gpu[07-08]",
    "SLURM_STEP_TASKS_PER_NODE": "2(x2)",
    "SLURM_JOB_ID": "123456",
}


def test_world_size_is_one_without_a_launcher() -> None:
    assert find_place({}) == ALONE
    assert find_place({}).alone
    assert find_place({"SLURM_PROCID": "0", "SLURM_STEP_ID": "0", "SLURM_NTASKS": "1"}) == ALONE
    assert find_place({"SLURM_PROCID": "0", "SLURM_NTASKS": "4"}) == ALONE, "inside sbatch, but not under srun"


def test_torchrun_environment_is_parsed() -> None:
    place = find_place(TORCHRUN)
    assert (place.rank, place.world_size, place.local_rank, place.local_world_size) == (5, 8, 1, 4)
    assert (place.master_addr, place.master_port, place.attempt, place.agent_store) == ("node1", 29500, 2, True)
    assert place.launcher == "torchrun" and not place.alone
    assert find_place({**TORCHRUN, OWN_LAUNCH: "77"}).launcher == "trainingkit"


def test_srun_environment_is_parsed() -> None:
    place = find_place(SRUN)
    assert (place.rank, place.world_size, place.local_rank, place.local_world_size) == (3, 4, 1, 2)
    assert (place.master_addr, place.launcher) == ("gpu07", "srun")
    assert place.master_port == find_place({**SRUN, "SLURM_PROCID": "0"}).master_port
    assert find_place({**SRUN, "MASTER_ADDR": "head", "MASTER_PORT": "4000"}).master_addr == "head"


@pytest.mark.parametrize(
    ("change", "problem", "field"),
    [
        ({"RANK": "8"}, "RANK is out of range for WORLD_SIZE", "RANK"),
        ({"RANK": "two"}, "environment variable RANK is needed", "RANK"),
        ({"MASTER_ADDR": None}, "MASTER_ADDR is not, so the workers cannot connect", "MASTER_ADDR"),
        ({"MASTER_PORT": None}, "environment variable MASTER_PORT is needed", "MASTER_PORT"),
        ({"MASTER_PORT": "0"}, "not a valid port", "MASTER_PORT"),
    ],
)
def test_incomplete_launcher_environment_is_explained(change: dict[str, str | None], problem: str, field: str) -> None:
    env = {key: value for key, value in {**TORCHRUN, **change}.items() if value is not None}
    with pytest.raises(ClusterError, match=problem) as caught:
        find_place(env)
    assert caught.value.field == field
    assert caught.value.expected


@pytest.mark.parametrize(
    ("nodes", "first"),
    [("a", "a"), ("a,b", "a"), ("gpu[07-09,12],x", "gpu07"), ("n[3]", "n3"), ("r1-[010-020]-ib,z", "r1-010-ib")],
)
def test_first_host_is_parsed_from_the_node_list(nodes: str, first: str) -> None:
    assert first_host(nodes) == first


def test_malformed_node_list_is_refused() -> None:
    with pytest.raises(ClusterError, match="node list cannot be read") as caught:
        first_host("")
    assert "Set MASTER_ADDR" in str(caught.value)


@given(world=st.integers(1, 10_000), data=st.data())
def test_rank_and_world_size_round_trip(world: int, data: st.DataObject) -> None:
    rank = data.draw(st.integers(0, world - 1))
    place = find_place({**TORCHRUN, "RANK": str(rank), "WORLD_SIZE": str(world)})
    assert (place.rank, place.world_size) == (rank, world)


@pytest.mark.parametrize(
    "change",
    [
        {"SLURM_STEP_NUM_TASKS": "1"},  # the shell of `salloc -n 4`, and `srun -n 1` in an allocation of 4
        {"SLURM_STEP_ID": "4294967291"},  # a batch script
        {"SLURM_STEP_ID": "4294967290"},  # salloc with an interactive step
    ],
)
def test_single_slurm_task_in_a_larger_allocation_is_not_distributed(change: dict[str, str]) -> None:
    assert find_place({**SRUN, **change}).alone


def test_slurm_job_steps_get_different_ports_and_job_ids() -> None:
    one, two = (find_place({**SRUN, "SLURM_STEP_ID": step}) for step in "01")
    assert one.master_port != two.master_port and one.job != two.job


@pytest.mark.parametrize(("text", "counts"), [("2(x3),1", [2, 2, 2, 1]), ("4", [4]), ("", []), ("?", [])])
def test_tasks_per_node_syntax_is_expanded(text: str, counts: list[int]) -> None:
    assert tasks_per_node(text) == counts


def test_local_world_size_follows_uneven_task_counts() -> None:
    uneven = {**SRUN, "SLURM_STEP_TASKS_PER_NODE": "3,1", "SLURM_NODEID": "1", "SLURM_LOCALID": "0"}
    assert find_place(uneven).local_world_size == 1


OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "1",
    "OMPI_COMM_WORLD_SIZE": "4",
    "OMPI_COMM_WORLD_LOCAL_RANK": "1",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "4",
}
MPICH = {"PMI_RANK": "1", "PMI_SIZE": "4", "MPI_LOCALRANKID": "1", "MPI_LOCALNRANKS": "4"}


@pytest.mark.parametrize("env", [OPEN_MPI, MPICH, {**OPEN_MPI, **SRUN}])
def test_mpi_environment_is_parsed(env: dict[str, str]) -> None:
    place = find_place(env)
    assert (place.rank, place.world_size, place.local_rank, place.local_world_size) == (1, 4, 1, 4)
    assert (place.launcher, place.master_addr) == ("mpirun", "127.0.0.1")


def test_srun_is_detected_despite_pmi_variables() -> None:
    assert find_place({**SRUN, "PMI_RANK": "3", "PMI_SIZE": "4", "PMIX_RANK": "3"}).launcher == "srun"


@pytest.mark.parametrize(
    ("env", "problem"),
    [
        ({**OPEN_MPI, "OMPI_COMM_WORLD_LOCAL_SIZE": "2"}, "MASTER_ADDR is required"),
        ({"PMIX_RANK": "1"}, "does not export the world size"),
    ],
)
def test_incomplete_mpi_environment_is_refused(env: dict[str, str], problem: str) -> None:
    with pytest.raises(ClusterError, match=problem):
        find_place(env)


def test_missing_local_rank_defaults_to_zero_on_kubernetes() -> None:
    env = {key: value for key, value in TORCHRUN.items() if not key.startswith(("LOCAL", "TORCHELASTIC"))}
    place = find_place(env)
    assert (place.rank, place.local_rank, place.hosts_known) == (5, 0, False)
