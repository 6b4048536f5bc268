"""Train, resume, and read the metrics back with the tracker's own library: `tracked_script.py KIND`.

This runs in its own process because the tracking libraries leave threads and exit handlers behind. Each reader
returns the tracker's run ids and a list of (name, step, value).
"""

import json
import struct
import sys
from pathlib import Path

import torch

import trainingkit as tk


def read_tensorboard():
    """Return TensorBoard's log folders and the logged (name, step, value) rows."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator("run/tensorboard").Reload()
    rows = [(name, event.step, event.value) for name in events.Tags()["scalars"] for event in events.Scalars(name)]
    return {str(path.parent) for path in Path().rglob("events.out.*")}, rows


def read_mlflow():
    """Return MLflow's run ids and the logged (name, step, value) rows."""
    from mlflow import MlflowClient

    client = MlflowClient()
    runs = client.search_runs([client.get_experiment_by_name("trainingkit").experiment_id])
    assert runs[0].info.status == "FINISHED" and runs[0].data.params["run.steps"] == "3"
    history = [item for name in runs[0].data.metrics for item in client.get_metric_history(runs[0].info.run_id, name)]
    return {run.info.run_id for run in runs}, [(item.key, item.step, item.value) for item in history]


def read_wandb():
    """Return the offline W&B run ids and the logged (name, step, value) rows."""
    from wandb.proto.wandb_internal_pb2 import Record

    ids, rows = set(), []
    for path in Path("run/wandb").glob("offline-run-*/*.wandb"):
        for record in map(Record.FromString, leveldb_records(path.read_bytes())):
            if record.HasField("run"):
                ids.add(record.run.run_id)
            row = {item.key or item.nested_key[0]: json.loads(item.value_json) for item in record.history.item}
            rows += [(name, row["step"], value) for name, value in row.items()]
    return ids, rows


def leveldb_records(data, header=7, block=32768):
    """Split an offline W&B file, which is a LevelDB log after a 7-byte file header."""
    offset, payload = header, b""
    while offset + header <= len(data):
        if -offset % block < header:
            offset += -offset % block
        _, length, kind = struct.unpack_from("<IHB", data, offset)
        payload += data[offset + header : offset + header + length]
        offset += header + length
        if kind in (1, 4):  # a whole record, or its last fragment
            yield payload
            payload = b""


def loss_fn(model, batch):
    return model(batch).square().mean()


def train(kind, steps):
    """Train with a tracker of this kind, and return the (name, step, value) rows that it should have logged."""
    torch.manual_seed(0)
    model, batches, seen = torch.nn.Linear(4, 1), list(torch.randn(8, 2, 4)), []
    config = {"run": {"folder": "run", "steps": steps}, "trackers": [{"kind": kind}]}
    with tk.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), config) as kit:
        for batch in kit.batches(batches):
            loss = kit.step(loss_fn, batch)
            kit.log({"custom": kit.step_number**2, "top@5 [%]": 1})
            seen += [("train/loss", kit.step_number, loss), ("custom", kit.step_number, kit.step_number**2)]
        seen.append(("eval/loss", steps, kit.evaluate(batches, loss_fn)["loss"]))
    return seen


if __name__ == "__main__":
    expected = train(sys.argv[1], 3) + train(sys.argv[1], 5)
    run_ids, stored = globals()[f"read_{sys.argv[1]}"]()
    Path("result.json").write_text(json.dumps({"expected": expected, "runs": list(run_ids), "stored": stored}))
