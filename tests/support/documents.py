"""An oracle for attention within documents."""

import torch
from torch.nn.functional import cross_entropy


def loss_of_separate_documents(model, tokens, end_id):
    """Run each document alone. Its last token still predicts the first of the next one."""
    rows = []
    for row in tokens:
        documents = row.tensor_split(((row[:-1] == end_id).nonzero().flatten() + 1).tolist())
        rows.append(torch.cat([model(input_ids=document[None]).logits[0] for document in documents]))
    return cross_entropy(torch.stack(rows)[:, :-1].flatten(0, 1), tokens[:, 1:].flatten())
