"""Accelerate with local steps, synchronized every four steps: prepare, compress, load a checkpoint, train, settle.

torchrun --nproc-per-node 2 examples/accelerate_loop.py
"""

from __future__ import annotations

import tempfile

import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from trainingkit.integrations.accelerate import SkipInitialBroadcast, compress


def main(codec: str = "every(4)|all|int4") -> None:
    torch.manual_seed(0)
    accelerator = Accelerator(cpu=True)
    accelerator.ddp_handler = SkipInitialBroadcast()
    x = torch.randn(1280, 16)
    model = nn.Sequential(nn.Linear(16, 256), nn.ReLU(), nn.Linear(256, 4))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    data = DataLoader(TensorDataset(x, x[:, :4].argmax(1)), batch_size=16, shuffle=True)

    model, optimizer, data = accelerator.prepare(model, optimizer, data)
    sync = compress(accelerator, model, codec, optimizer=optimizer)
    # accelerator.load_state(folder)  # resumes exactly from accelerator.save_state(folder)

    losses = []
    for inputs, labels in data:
        loss = nn.functional.cross_entropy(model(inputs), labels)
        optimizer.zero_grad()
        accelerator.backward(loss)
        optimizer.step()
        losses.append(loss.item())
    sync.settle()  # one model on all ranks
    with tempfile.TemporaryDirectory() as folder:
        accelerator.save_model(model, folder)
    accelerator.print(f"loss {losses[0]:.3f} -> {losses[-1]:.3f}, sent {sync.stats()['sent_bytes']} bytes")
    accelerator.end_training()


if __name__ == "__main__":
    main()
