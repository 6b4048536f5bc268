"""Supervised fine-tuning with TRL and LoRA. This script knows nothing about TrainingKit.

    python examples/trl/make_data.py
    python examples/trl/sft.py --steps 20
    trainingkit train examples/trl/sft.py -- --steps 20

Each line of the data file has the key "messages". Needs `pip install trl`.
"""

import argparse

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import SFTConfig, SFTTrainer

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub name or model folder")
parser.add_argument("--data", default="chats.jsonl", help="JSON Lines file (default: %(default)s)")
parser.add_argument("--output", default="sft-adapter", help="folder for the result (default: %(default)s)")
parser.add_argument("--steps", type=int, default=20, help="optimizer steps (default: %(default)s)")
parser.add_argument("--lr", type=float, default=1e-3, help="learning rate (default: %(default)s)")
options = parser.parse_args()

set_seed(0)
gpu = torch.cuda.is_available()
config = SFTConfig(
    options.output,
    max_steps=options.steps,
    learning_rate=options.lr,
    logging_steps=1,
    use_cpu=not gpu,
    bf16=gpu and torch.cuda.is_bf16_supported(),
)
trainer = SFTTrainer(
    options.model,
    args=config,
    train_dataset=Dataset.from_json(options.data),
    peft_config=LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM"),
)
trainer.train()
trainer.save_model()
