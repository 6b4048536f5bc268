"""Reinforcement learning with TRL and LoRA. This script knows nothing about TrainingKit.

    python examples/trl/make_data.py
    python examples/trl/grpo.py --steps 20
    trainingkit train examples/trl/grpo.py -- --steps 20

Each line of the data file has the key "prompt". The model learns to answer briefly. Needs `pip install trl`.
"""

import argparse

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import GRPOConfig, GRPOTrainer


def brevity(completions, **_):
    """Reward answers of about 40 characters."""
    return [-abs(len(messages[0]["content"]) - 40) / 40 for messages in completions]


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub name or model folder")
parser.add_argument("--data", default="prompts.jsonl", help="JSON Lines file (default: %(default)s)")
parser.add_argument("--output", default="grpo-adapter", help="folder for the result (default: %(default)s)")
parser.add_argument("--steps", type=int, default=20, help="optimizer steps (default: %(default)s)")
parser.add_argument("--lr", type=float, default=1e-3, help="learning rate (default: %(default)s)")
options = parser.parse_args()

set_seed(0)
gpu = torch.cuda.is_available()
config = GRPOConfig(
    options.output,
    max_steps=options.steps,
    learning_rate=options.lr,
    num_generations=4,  # A batch of 8 completions then has two prompts.
    max_completion_length=32,
    logging_steps=1,
    use_cpu=not gpu,
    bf16=gpu and torch.cuda.is_bf16_supported(),
)
trainer = GRPOTrainer(
    options.model,
    reward_funcs=brevity,
    args=config,
    train_dataset=Dataset.from_json(options.data),
    peft_config=LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM"),
)
trainer.train()
trainer.save_model()
