"""Preference tuning over a slow link: TRL's DPOTrainer, a LoRA adapter from peft, and `compress`.

    torchrun --nproc-per-node 2 examples/trl_dpo_lora.py HuggingFaceTB/SmolLM2-135M-Instruct preferences.jsonl adapter

Each line of the data file has the keys "prompt", "chosen" and "rejected". Only adapter updates cross the link.
Needs `pip install trl`. The callback also fits TRL's SFTTrainer.
"""

from __future__ import annotations

import argparse

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import DPOConfig, DPOTrainer

from trainingkit.integrations.transformers import Compress


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", help="Hub name or model folder")
    parser.add_argument("data", help="JSON Lines file of preference pairs")
    parser.add_argument("output", help="folder for checkpoints and the final adapter")
    parser.add_argument("--codec", default="every(4)|all|int4", help="default: %(default)s")
    parser.add_argument("--steps", type=int, default=100, help="optimizer steps (default: %(default)s)")
    parser.add_argument("--lr", type=float, default=1e-5, help="learning rate (default: %(default)s)")
    options = parser.parse_args()

    set_seed(0)  # all ranks initialize the same adapter, so it need not be sent
    gpu = torch.cuda.is_available()
    config = DPOConfig(
        options.output,
        max_steps=options.steps,
        learning_rate=options.lr,
        per_device_train_batch_size=2,
        logging_steps=1,
        report_to="none",
        save_on_each_node=True,  # the hosts share no disk
        use_cpu=not gpu,
        bf16=gpu and torch.cuda.is_bf16_supported(),
        ddp_backend="nccl" if gpu else "gloo",
        ddp_find_unused_parameters=False,
    )
    trainer = DPOTrainer(
        options.model,
        args=config,
        train_dataset=Dataset.from_json(options.data),
        peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    callback = Compress(trainer, options.codec)
    trainer.add_callback(callback)
    trainer.train()
    trainer.save_model()
    if trainer.is_world_process_zero():
        losses = [float(entry["loss"]) for entry in trainer.state.log_history if "loss" in entry]
        print(f"loss {losses[0]:.3f} -> {losses[-1]:.3f}, sent {callback.sync.stats()['sent_bytes']} bytes")
    trainer.accelerator.wait_for_everyone()
    trainer.accelerator.end_training()


if __name__ == "__main__":
    main()
