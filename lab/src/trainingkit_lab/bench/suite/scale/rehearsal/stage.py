"""Run rehearsals in a process of their own, which imports the trainer once and forks the ranks of each job."""

from __future__ import annotations

import contextlib
import dataclasses
import faulthandler
import gc
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

from trainingkit_lab.bench.suite.scale.rehearsal.job import RESUME, SAVE, ClusterJob, Counts, Decoder
from trainingkit_lab.ports import reserved_port

LAUNCHER_PREFIXES = ("SLURM_", "OMPI_", "PMI", "TORCHELASTIC_", "RANK", "WORLD_SIZE", "LOCAL_", "GLIBC_TUNABLES")
"""Variables that the ranks must not inherit. The last could give hollow tensors huge pages, and thereby memory."""
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "MASTER_ADDR": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "CUDA_VISIBLE_DEVICES": "",
    "HF_HUB_OFFLINE": "1",
}
LAZY_MODULES = (
    "transformers.models.llama.modeling_llama",
    "numpy.ma",
    "plotly.offline",
    "trainingkit.cli.resume",
    "trainingkit.cli.train",
    "trainingkit.cli.train_output",
    "trainingkit.launch.start",
    "trainingkit.report.page",
    "trainingkit.trainer.trainer",
    "trainingkit_lab.bench.suite.scale.rehearsal.rank",
)
LOG_TAIL = 3000


class RankFailed(Exception):
    """A rank has failed or exceeded its time limit. The message ends with its output."""


@contextlib.contextmanager
def open_stage() -> Iterator[Callable[[ClusterJob, Path, float], dict[int, Counts]]]:
    """Yield a function that rehearses a job in a new folder, with a limit in seconds for its start and its resume.

    The function returns the counts of the first and the last rank, or raises `RankFailed`.
    """
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(LAUNCHER_PREFIXES)}
    command = [sys.executable, "-m", __name__]
    pipe = subprocess.PIPE
    with (
        tempfile.TemporaryDirectory(prefix="rehearsal-") as cache,
        subprocess.Popen(
            command, stdin=pipe, stdout=pipe, text=True, env=inherited | ENVIRONMENT | {"XDG_CACHE_HOME": cache}
        ) as server,
    ):

        def rehearse(job: ClusterJob, folder: Path, limit_s: float) -> dict[int, Counts]:
            assert server.stdin is not None and server.stdout is not None
            server.stdin.write(json.dumps([dataclasses.asdict(job), str(folder.absolute()), limit_s]) + "\n")
            server.stdin.flush()
            answer = json.loads(server.stdout.readline() or '"The process that forks the ranks has exited."')
            if isinstance(answer, str):
                raise RankFailed(answer)
            return {int(rank): counts for rank, counts in answer.items()}

        try:
            yield rehearse
        finally:
            server.kill()  # Its ranks die with it.


def _serve() -> None:
    """Answer each job on the standard input with its counts, or with the text of its failure."""
    from trainingkit.cluster.worker_exit import die_with_parent

    die_with_parent(signal.SIGKILL)
    _import_trainer()
    for line in sys.stdin:
        fields, folder, limit_s = json.loads(line)
        job = ClusterJob(**fields | {"model": Decoder(**fields["model"])})
        Path(folder).mkdir(parents=True)
        job.write_inputs(Path(folder))
        try:
            started = _run_ranks(job, Path(folder), limit_s, is_resume=False)
            resumed = _run_ranks(job, Path(folder), limit_s, is_resume=True)
            answer = {rank: started[rank] | resumed[rank] for rank in started}
            _add_bucket_requests(answer, Path(folder))
        except RankFailed as failure:
            answer = str(failure)
        sys.stdout.write(json.dumps(answer) + "\n")
        sys.stdout.flush()


def _add_bucket_requests(answer: dict[int, Counts], folder: Path) -> None:
    """Add the requests of the whole job to each rank's counts."""
    from trainingkit.core.runfolder import RunFolder
    from trainingkit_lab.bench.suite.scale.rehearsal.bucket_requests import count_requests

    requests = count_requests(RunFolder(folder / "run"))
    for counts in answer.values():
        counts[SAVE]["bucket_requests"] = requests["upload"]
        counts[RESUME]["bucket_requests"] = requests["resume"]


def _import_trainer() -> None:
    """Import what the ranks need. Imports do not grow with the job, and would hide what does."""
    import torch

    from trainingkit.launch.workers.fork_server import TRANSFORMERS_MODULES, import_without_cuda
    from trainingkit_lab.fake_backend import import_fake_backend, load_operators

    import_without_cuda([*TRANSFORMERS_MODULES, *LAZY_MODULES])
    import_fake_backend()
    load_operators()
    torch.optim.SGD([torch.zeros(1)])  # The first optimizer imports the compiler.
    gc.freeze()


def _run_ranks(job: ClusterJob, folder: Path, limit_s: float, *, is_resume: bool) -> dict[int, Counts]:
    """Run one `srun` step. As with `--kill-on-bad-exit`, a failed rank ends the others."""
    ranks = job.running_ranks
    pipes = [] if job.is_real else [multiprocessing.Pipe(duplex=False) for _ in ranks]
    running: dict[int, int] = {}
    with reserved_port() as port:
        os.environ["MASTER_PORT"] = str(port)
        for index, rank in enumerate(ranks):
            if pid := os.fork():
                running[pid] = rank
                continue
            ends = (pipes[index][0], pipes[1 - index][1]) if pipes else None
            _close_pipes(pipes, keep=ends or ())
            _run_rank(job, rank, folder, limit_s, ends, is_resume=is_resume)
    _close_pipes(pipes, keep=())
    failure = ""
    while running:
        pid, status = os.wait()
        rank = running.pop(pid, None)
        if status and rank is not None and not failure:
            is_late = os.waitstatus_to_exitcode(status) == -signal.SIGALRM
            output = (folder / f"rank-{rank}.out").read_text(encoding="utf-8", errors="replace")[-LOG_TAIL:]
            failure = f"Rank {rank} {f'took more than {limit_s:g} s' if is_late else 'failed'}:\n{output}"
            for other in running:
                os.kill(other, signal.SIGKILL)
    if failure:
        raise RankFailed(failure)
    return {rank: json.loads((folder / f"rank-{rank}.counts").read_bytes()) for rank in (0, job.ranks - 1)}


def _close_pipes(pipes: list[tuple[Connection, Connection]], keep: tuple[Connection, ...]) -> None:
    for pipe in pipes:
        for end in set(pipe) - set(keep):
            end.close()


def _run_rank(
    job: ClusterJob,
    rank: int,
    folder: Path,
    limit_s: float,
    ends: tuple[Connection, Connection] | None,
    *,
    is_resume: bool,
) -> NoReturn:
    def finish(counts: Counts) -> NoReturn:
        (folder / f"rank-{rank}.counts").write_text(json.dumps(counts), encoding="utf-8")
        sys.stdout.flush()
        os._exit(0)

    try:
        from trainingkit.cluster.worker_exit import die_with_parent
        from trainingkit_lab.bench.suite.scale.rehearsal.peers import Pipe
        from trainingkit_lab.bench.suite.scale.rehearsal.rank import RehearsedRank

        output = os.open(folder / f"rank-{rank}.out", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
        os.dup2(output, sys.stdout.fileno())
        os.dup2(output, sys.stderr.fileno())
        die_with_parent(signal.SIGKILL)
        faulthandler.register(signal.SIGALRM, chain=True)  # It shows where a late rank is, and then ends it.
        signal.setitimer(signal.ITIMER_REAL, limit_s)
        os.chdir(folder)
        rehearsed = RehearsedRank(job, rank, is_resume=is_resume, finish=finish)
        rehearsed.run(Pipe(*ends, rehearsed.meter) if ends else None)
    except BaseException:
        traceback.print_exc()
    sys.stdout.flush()
    os._exit(1)


if __name__ == "__main__":
    _serve()
