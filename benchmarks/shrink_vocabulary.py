"""Save a copy of a model whose vocabulary has only the tokens that a file of chats needs, which makes its head cheaper.

    python benchmarks/shrink_vocabulary.py EleutherAI/pythia-14m chats.jsonl pythia-14m-small

The tokenizer must use BPE. The chats split into the same tokens as before, and all kept weights are unchanged.
"""

import json
import sys
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from trainingkit.config.recipe import load_recipe, source_overrides
from trainingkit.trainer.setup.open_data import open_data


def token_ids(model: str, data: str) -> list[int]:
    """Return the tokens of all chats, as the finetune recipe encodes them."""
    corpus = open_data(load_recipe("finetune", source_overrides("finetune", model=model, data=data)))
    splits = corpus.train, corpus.validation
    return [token for split in splits for row in range(len(split)) for token in split.sample(row)["input_ids"].tolist()]


def main(name: str, data: str, folder: str) -> None:
    """Keep the chats' tokens, those that they are merged from, single bytes and added tokens."""
    AutoTokenizer.from_pretrained(name).save_pretrained(folder)
    path, ids = Path(folder, "tokenizer.json"), token_ids(name, data)
    tokenizer = json.loads(path.read_text(encoding="utf-8"))
    bpe, added = tokenizer["model"], tokenizer["added_tokens"]
    used = {*ids, *(each["id"] for each in added)}
    kept = {token for token, number in bpe["vocab"].items() if number in used or len(token) == 1}
    for left, right in reversed(bpe["merges"]):
        if left + right in kept:
            kept |= {left, right}
    rows = sorted(used | {bpe["vocab"][token] for token in kept})
    new_id = {old: new for new, old in enumerate(rows)}
    bpe["vocab"] = {token: new_id[number] for token, number in bpe["vocab"].items() if token in kept}
    bpe["merges"] = [pair for pair in bpe["merges"] if "".join(pair) in kept]
    for each in added:
        each["id"] = new_id[each["id"]]
    path.write_text(json.dumps(tokenizer), encoding="utf-8")
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    tables = [layer.weight.detach()[rows] for layer in (model.get_input_embeddings(), model.get_output_embeddings())]
    model.resize_token_embeddings(len(rows))
    model.get_input_embeddings().weight.data, model.get_output_embeddings().weight.data = tables
    model.save_pretrained(folder)
    assert token_ids(str(Path(folder).absolute()), data) == [new_id[each] for each in ids]
    sys.stdout.write(f"Kept {len(rows):,} tokens.\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
