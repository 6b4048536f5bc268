"""Short runs of the `finetune` recipe in the test's process, and their exports."""

import torch

from support.pretrained import write_chats
from trainingkit.trainer.trained.export import export_model
from trainingkit.trainer.trained.load import load_trained
from trainingkit.trainer.trainer import Trainer

IDS = torch.arange(1, 41).view(2, 20)
ONE_LARGE_STEP = ("run.steps=1", "optimizer.lr=0.02", "schedule.kind=constant", "schedule.warmup_share=0")


def logits(model, ids=IDS):
    with torch.no_grad():
        return model.eval()(input_ids=ids, use_cache=False).logits


def run_settings(folder, base, *settings):
    """Return overrides for one step in fp32 on eight chats, unless `settings` say otherwise."""
    folder.mkdir(exist_ok=True)
    data = folder / "chats.jsonl"
    if not data.exists():
        write_chats(data, 8)
    paths = [f"model.path={base}", f"data.path={data}", f"run.folder={folder / 'run'}"]
    return [*paths, "run.threads=1", "precision.compute=fp32", *ONE_LARGE_STEP, *settings]


def train(folder, base, *settings):
    """Train or resume `folder / "run"`, and return the trained model in fp32."""
    Trainer("finetune", run_settings(folder, base, *settings)).fit()
    return load_trained(folder / "run", deferred=True).model


def export(folder, *, merge):
    """Export `folder / "run"` as an adapter or a merged model, and return the output folder."""
    output = folder / ("merged" if merge else "adapter")
    output.mkdir()
    export_model(load_trained(folder / "run", deferred=True), output, merge=merge, dtype="fp32", notify=lambda _: None)
    return output


def train_and_export(folder, base, *settings):
    """Return the trained model, and the folders of its adapter and of its merged export."""
    return train(folder, base, *settings), export(folder, merge=False), export(folder, merge=True)
