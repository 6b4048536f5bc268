"""One torchft replica: `python -m trainingkit_lab.bench.suite.chaos.torchft_worker RECIPE HOST ADDRESS...`.

It trains the recipe's model, all-reduces the gradient in bf16, and writes the records that the benchmark reads. The
first host runs torchft's coordination server (the lighthouse).
"""

from __future__ import annotations

import importlib
import os
import socket
import sys
import time
import types
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch

from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.cluster.network import serve_store
from trainingkit.compat.distributed import TCPStore
from trainingkit.config.recipe import load_recipe
from trainingkit.core.records import RecordWriter, StartRecord, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.loader import Loader
from trainingkit.trainer.loss import call_model, find_loss
from trainingkit.trainer.state.rng import seed_all
from trainingkit_lab.bench.suite.chaos.settings import RUN_FOLDER
from trainingkit_lab.netlab.spec import DEVICE

STORE_PORT, LIGHTHOUSE_PORT = 29500, 29510
HEARTBEAT_MS, JOIN_MS = 1000, 5000
"""The lighthouse's timeouts. Its default for heartbeats is 5 s."""
COLLECTIVE_S, TRANSFER_S = 10.0, 60.0


def main(recipe_file: str, host: int, addresses: Sequence[str]) -> None:
    """Train until killed."""
    os.environ["GLOO_SOCKET_IFNAME"] = DEVICE
    torch.set_num_threads(1)
    recipe = load_recipe(recipe_file, [])
    corpus: Any = recipe.data_section().open()
    seed_all(recipe.run.seed)
    model = recipe.model_section().build(corpus.info)
    optimizer = recipe.optimizer_section().build(model)
    manager, _servers = _connect(model, optimizer, host, addresses)
    run = RunFolder(Path(RUN_FOLDER))
    run.create()
    writer, known = RecordWriter(run.metrics(host)), 0
    for batch in Loader(corpus.train, recipe.batch.size, recipe.run.seed, host, len(addresses)):
        manager.start_quorum()
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16, enabled=has_fast_bf16()):
            loss = find_loss(call_model(model, batch))
        loss.backward()
        gradients = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
        flat = torch.cat([gradient.reshape(-1) for gradient in gradients]).bfloat16()
        manager.allreduce(flat).wait()
        if not manager.should_commit():
            continue
        for gradient, mean in zip(gradients, flat.split([each.numel() for each in gradients]), strict=True):
            gradient.copy_(mean.view_as(gradient))
        optimizer.step()
        ranks, step = manager.num_participants(), manager.current_step()
        attempt = 1 + len(addresses) - ranks
        if attempt != known:
            name, known = socket.gethostname(), attempt
            writer.write(StartRecord(attempt, time.time(), host, ranks, name, os.getpid(), 1, step - 1, None))
        writer.write(StepRecord(attempt, step, time.time(), loss.item(), 0, 0.0, {}, 0, 0.0))


def _connect(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, host: int, addresses: Sequence[str]
) -> tuple[Any, list[Any]]:
    """Wait for all hosts, then return the torchft manager and the servers that the caller must keep alive."""
    # torchft 0.2.0 cannot import its telemetry module with OpenTelemetry 1.46, and the benchmark exports nothing.
    sys.modules["torchft.otel"] = telemetry = types.ModuleType("torchft.otel")
    vars(telemetry)["setup_logger"] = lambda name: None
    torchft = importlib.import_module("torchft")
    servers: list[Any] = [serve_store(addresses[host], STORE_PORT)]
    if host == 0:
        lighthouse = importlib.import_module("torchft.coordination").LighthouseServer
        bind = f"{addresses[0]}:{LIGHTHOUSE_PORT}"
        servers.append(lighthouse(bind, 2, join_timeout_ms=JOIN_MS, heartbeat_timeout_ms=HEARTBEAT_MS))
    first = TCPStore(addresses[0], STORE_PORT)
    first.set(f"ready/{host}", "")
    first.wait([f"ready/{each}" for each in range(len(addresses))])

    def load_state(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=COLLECTIVE_S)),
        load_state_dict=load_state,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=2,
        timeout=timedelta(seconds=TRANSFER_S),
        rank=0,
        world_size=1,
        store_addr=addresses[host],
        store_port=STORE_PORT,
        lighthouse_addr=f"http://{addresses[0]}:{LIGHTHOUSE_PORT}",
        replica_id=f"host_{host}",
        hostname=addresses[host],
        init_sync=False,
    )
    return manager, servers


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3:])
