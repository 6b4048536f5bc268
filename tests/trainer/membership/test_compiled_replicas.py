"""Compiled graphs with collectives stay valid when replicas leave and join."""

import os
from pathlib import Path

import pytest
import torch

from parallel import combinations
from support.split_runs import SplitRun
from trainingkit.trainer.tuning import compiled_forward


def logged_model():
    """Return the usual model. Each process logs its compilations in the working directory."""

    def backend(graph, inputs):
        with Path(f"compiled-{os.getpid()}.txt").open("a") as log:
            log.write("graph\n")
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    compiled_forward.BACKEND = backend
    return combinations.tied()


@pytest.mark.long
@pytest.mark.parametrize("axis", ["tensor", pytest.param("context", marks=pytest.mark.slow)])
def test_survivors_compile_nothing_again(hosts, axis):
    settings = {"model.ref": f"{__file__}:logged_model", "run.compile": "on", "parallel.recompute": "full"}
    settings |= {"run.steps": 40, "eval.every": 0}
    run = SplitRun(hosts, settings | {f"parallel.{axis}": 2})
    run.start()
    run.wait_for_steps(0, ranks=4)
    run.crash_one_worker(0)  # The other host's ranks get new numbers and twice the samples.
    run.wait_until_replaced(0)
    run.finish(0, 1)
    assert run.world_sizes(1) == [2, 4]
    logs = hosts.run(1).root.parents[1].glob("compiled-*.txt")
    assert [log.read_text() for log in logs] == ["graph\n"] * 2
