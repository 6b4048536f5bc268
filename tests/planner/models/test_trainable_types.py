"""What the planner knows of each model type, against the trainer's own checks on a tiny model of that type."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
import transformers

from planner.models.test_model_counts import AUTO, CASES
from trainingkit.core.errors import ConfigError
from trainingkit.models.chunked_loss import LARGE_VOCABULARY
from trainingkit.parallel import Degrees
from trainingkit.parallel.blocks import outline_model
from trainingkit.parallel.context import check_context_split
from trainingkit.parallel.splitting import check_cuts
from trainingkit.parallel.tensor import find_parallel_plans
from trainingkit.planner.layout import CHUNKED_VOCABULARY, Layout, TrainingJob
from trainingkit.planner.models import find_model
from trainingkit.planner.models.huggingface import MODEL_TYPES
from trainingkit.planner.trainable import has_sequence_parallel, train_obstacle

ADJUSTED = {
    "deepseek_v2": {"num_key_value_heads": 6, "n_group": 1, "topk_group": 1},
    "deepseek_v3": {"num_key_value_heads": 6, "n_group": 1, "topk_group": 1},
}
"""Settings that a forward pass needs, and a count of the parameters does not."""


def passes(check: Callable[[], object]) -> bool:
    try:
        return bool(check())
    except ConfigError:
        return False


@pytest.mark.long
@pytest.mark.parametrize("kind", sorted(set(MODEL_TYPES.names()) - {"resnet"}))
def test_planner_offers_the_axes_that_the_trainer_supports(kind: str) -> None:
    config = transformers.AutoConfig.for_model(kind, **CASES.get(kind, CASES["llama"])[0] | ADJUSTED.get(kind, {}))
    config.use_cache = False
    model = next(one for one in AUTO if type(config) in one._model_mapping).from_config(config)
    shape = find_model(model)
    outline = outline_model(model)
    tokens = torch.randint(3, 500, (1, 8))
    sample = {"input_ids": tokens, "labels": tokens}
    if kind == "vit":
        sample = {"pixel_values": torch.randn(1, 3, 40, 40), "labels": torch.tensor([1])}

    def splits_blocks() -> bool:
        plans = find_parallel_plans(model, Degrees(tensor=2))
        return any(name.startswith(outline.blocks) for name in (*plans.layers, *plans.rest))

    def offers(**layout: int) -> bool:
        return train_obstacle(TrainingJob(shape, 8, 8), Layout(**layout)) is None

    offered = {
        "tensor": offers(tp=2),
        "pipeline": offers(pp=2),
        "context": offers(cp=2, shard=3),
        "sequence": has_sequence_parallel(shape),
    }
    supported = {
        "tensor": passes(splits_blocks),
        "sequence": passes(lambda: find_parallel_plans(model, Degrees(tensor=2)).splits_sequence),
        "context": passes(lambda: check_context_split(model, sample, Degrees(context=2))),
        "pipeline": passes(lambda: check_cuts(model, outline, [1, 2], sample, lambda output: output.loss) is not None),
    }
    if shape.experts:
        offered["expert"] = offers(dp=2, shard=3, ep=2)
        supported["expert"] = passes(lambda: find_parallel_plans(model, Degrees(shard=2, expert=2)).expert)
    assert offered == supported


def test_planner_chunks_the_loss_from_the_same_vocabulary_size() -> None:
    assert CHUNKED_VOCABULARY == LARGE_VOCABULARY
