"""Short fine-tuning runs for the tests of `export` and `chat`."""

import json
from pathlib import Path

from safetensors.torch import load_file

from support.pretrained import write_chats
from trainingkit.trainer.trainer import Trainer


def finetune(model, folder: Path, *settings: str, data: Path | None = None) -> Path:
    """Train the `finetune` recipe for two large steps in this process, and return the run's folder."""
    data = data or write_chats(folder / "chats.jsonl", 12)
    paths = [f"model.path={model}", f"data.path={data}", f"run.folder={folder / 'run'}"]
    quick = ["run.steps=2", "run.log_every=0", "run.threads=1", "run.device=cpu", "precision.compute=fp32"]
    Trainer("finetune", [*paths, *quick, "optimizer.lr=0.01", *settings]).fit()
    return folder / "run"


def tensors_in(folder: Path) -> dict:
    """Return the tensors of all safetensors files in a folder."""
    return {name: tensor for path in Path(folder).glob("*.safetensors") for name, tensor in load_file(path).items()}


def read_json(path: Path) -> dict:
    return json.loads(Path(path).read_text())


def edit_json(path: Path, *removed: str, **values) -> None:
    """Remove and set keys of a JSON file. The unusual indent reveals whether the file is later rewritten."""
    kept = {key: value for key, value in read_json(path).items() if key not in removed}
    path.write_text(json.dumps(kept | values, indent=3))
