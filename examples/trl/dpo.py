"""Preference tuning with TRL and LoRA. This script knows nothing about TrainingKit.

    python examples/trl/make_data.py
    python examples/trl/dpo.py --steps 20
    trainingkit train examples/trl/dpo.py -- --steps 20

Each line of the data file has the keys "prompt", "chosen" and "rejected". Needs `pip install trl`.
"""

import argparse

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import DPOConfig, DPOTrainer

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub name or model folder")
parser.add_argument("--data", default="pairs.jsonl", help="JSON Lines file (default: %(default)s)")
parser.add_argument("--output", default="dpo-adapter", help="folder for the result (default: %(default)s)")
parser.add_argument("--steps", type=int, default=20, help="optimizer steps (default: %(default)s)")
parser.add_argument("--lr", type=float, default=1e-4, help="learning rate (default: %(default)s)")
options = parser.parse_args()

set_seed(0)
gpu = torch.cuda.is_available()
config = DPOConfig(
    options.output,
    max_steps=options.steps,
    learning_rate=options.lr,
    logging_steps=1,
    use_cpu=not gpu,
    bf16=gpu and torch.cuda.is_bf16_supported(),
)
trainer = DPOTrainer(
    options.model,
    args=config,
    train_dataset=Dataset.from_json(options.data),
    peft_config=LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM"),
)
trainer.train()
trainer.save_model()
