"""Lightning with local steps, synchronized every four steps: one callback.

torchrun --nproc-per-node 2 examples/lightning_callback.py
"""

from __future__ import annotations

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from trainingkit.integrations.lightning import Compress


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 256), nn.ReLU(), nn.Linear(256, 4))
        self.losses: list[float] = []

    def training_step(self, batch: list[torch.Tensor], _index: int) -> torch.Tensor:
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        self.losses.append(loss.item())
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=0.01)


def main(codec: str = "every(4)|all|int4") -> None:
    lightning.seed_everything(0, verbose=False)
    x = torch.randn(1280, 16)
    data = DataLoader(TensorDataset(x, x[:, :4].argmax(1)), batch_size=16, shuffle=True)
    model, callback = Classifier(), Compress(codec)
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=2,
        max_epochs=1,
        callbacks=[callback],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, data)
    if trainer.is_global_zero:
        print(f"loss {model.losses[0]:.3f} -> {model.losses[-1]:.3f}, sent {callback.sync.stats()['sent_bytes']} bytes")


if __name__ == "__main__":
    main()
