"""Write sample data for the scripts beside this one: chats.jsonl, pairs.jsonl and prompts.jsonl.

    python examples/trl/make_data.py

The questions go to the help desk of an imaginary warehouse. A pair prefers the helpful answer.
"""

import argparse
import json
import random
from pathlib import Path

AISLES = {
    "tool": ("hammers", "saws", "cordless drills", "pliers", "nuts and bolts"),
    "kitchen": ("frying pans", "kettles", "forks", "cups and saucers", "bowls"),
    "garden": ("sunflower seeds", "rakes", "hoses", "shovels", "lawn mowers"),
    "office": ("pens", "staplers", "padded envelopes", "printers", "desks"),
}
QUESTIONS = ("Where can I find {}?", "Do you sell {}?", "I have been looking everywhere for {}.", "I need some {}.")

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("folder", type=Path, nargs="?", default=Path(), help="where to write (default: here)")
folder = parser.parse_args().folder

pairs = [
    {
        "prompt": [{"role": "user", "content": question.format(item)}],
        "chosen": [{"role": "assistant", "content": f"Ahoy! Our {item} are in the {aisle} aisle. Fair winds!"}],
        "rejected": [{"role": "assistant", "content": "I have no idea."}],
    }
    for aisle, items in AISLES.items()
    for item in items
    for question in QUESTIONS
]
random.Random(0).shuffle(pairs)
files = {
    "chats.jsonl": [{"messages": pair["prompt"] + pair["chosen"]} for pair in pairs],
    "pairs.jsonl": pairs,
    "prompts.jsonl": [{"prompt": pair["prompt"]} for pair in pairs],
}
folder.mkdir(parents=True, exist_ok=True)
for name, rows in files.items():
    if (path := folder / name).exists():
        print(f"Kept the existing {path}.")
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
        print(f"Wrote {len(rows)} rows to {path}.")
