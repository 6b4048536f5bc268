"""transformers' Trainer with compressed gradients: one callback.

torchrun --nproc-per-node 2 examples/transformers_trainer.py
"""

from __future__ import annotations

import tempfile

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

from trainingkit.integrations.transformers import Compress


def main(codec: str = "all|int4(block=64)") -> None:
    torch.manual_seed(0)
    config = GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
    rows = [(torch.arange(16) + start) % 64 for start in range(512)]
    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(
            folder,
            max_steps=40,
            learning_rate=0.01,
            per_device_train_batch_size=8,
            logging_steps=10,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            use_cpu=True,
            ddp_backend="gloo",
            ddp_find_unused_parameters=False,
        )
        data = [{"input_ids": row, "labels": row} for row in rows]
        trainer = Trainer(GPT2LMHeadModel(config), arguments, train_dataset=data)
        callback = Compress(trainer, codec)
        trainer.add_callback(callback)
        trainer.train()
    if trainer.is_world_process_zero():
        losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
        print(
            f"loss {float(losses[0]):.3f} -> {float(losses[-1]):.3f}, sent {callback.sync.stats()['sent_bytes']} bytes"
        )


if __name__ == "__main__":
    main()
