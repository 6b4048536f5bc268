"""A new model has the same weights in every layout, and a resume draws none."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch
import transformers
from torch.distributed.tensor import DTensor

from models.test_random_initialization import CountDraws
from parallel.mesh_runs import losses, max_error, model_of, train, write_recipe
from ranks import Context, Pool
from trainingkit.config.recipe import load_recipe, load_run_recipe
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.runfolder import RunFolder
from trainingkit.models.deferred import materialize
from trainingkit.models.initialization import build_random
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.trainer.batch import count_targets
from trainingkit.trainer.loss import find_loss, loss_weight
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import build_initial_model
from trainingkit.trainer.trainer import Trainer
from trainingkit_lab.parallelize import parallelize

SIZES = {"hidden_size": 32, "num_hidden_layers": 4, "num_attention_heads": 4, "use_cache": False}
DECODER = {**SIZES, "vocab_size": 602, "intermediate_size": 1100, "num_key_value_heads": 2, "pad_token_id": 400}
CONFIGS = {
    "llama": {**DECODER, "tie_word_embeddings": True},
    "gpt2": {**SIZES, "vocab_size": 601, "n_positions": 99, "bos_token_id": 0, "eos_token_id": 0},
    "mixtral": {**DECODER, "intermediate_size": 300, "num_local_experts": 4},
}
"""Several tiles per matrix, and sizes that the shards do not divide."""
TOKENS = torch.arange(1, 91)[None]


def build(family: str):
    config = transformers.AutoConfig.for_model(family, **CONFIGS[family])
    torch.manual_seed(3)
    return build_random(lambda: transformers.AutoModelForCausalLM.from_config(config), "deferred")


def split_weights(_context: Context, family: str, degrees: dict[str, int]):
    mesh = Mesh(Degrees(**degrees), "cpu")
    sample = {"input_ids": TOKENS, "labels": TOKENS}
    options = {"loss": find_loss, "weigh": count_targets, "denominator": loss_weight, "micro_batches": 2}
    placed = parallelize(build(family), mesh, sample=sample, **options)
    names = {shard: name for name, shard in placed.shards.named_parameters()}
    weights = {
        names[shard]: (whole.full_tensor() if isinstance(whole, DTensor) else whole).detach()
        for shard, whole in placed.shards.pairs()
    }
    return weights


@pytest.mark.parametrize(
    ("family", "degrees"),
    [
        ("llama", {"shard": 2, "tensor": 2}),
        pytest.param("gpt2", {"shard": 2, "pipeline": 2}, marks=pytest.mark.long),
        pytest.param("llama", {"tensor": 2, "pipeline": 2}, marks=pytest.mark.long),
        pytest.param("llama", {"shard": 4}, marks=pytest.mark.long),
        pytest.param("mixtral", {"shard": 4, "expert": 2}, marks=pytest.mark.long),
    ],
)
def test_every_layout_starts_with_the_weights_of_one_process(pool: Pool, family: str, degrees: dict[str, int]) -> None:
    model = build(family)
    materialize(model)
    expected = {name: each.detach() for name, each in model.named_parameters()}
    results = pool.run(split_weights, 4, family, degrees)
    assert {name for weights in results for name in weights} == expected.keys()
    for weights in results:
        torch.testing.assert_close(weights, {name: expected[name] for name in weights}, rtol=0, atol=0)


@pytest.mark.long
def test_a_sharded_run_trains_like_one_process(tmp_path: Path) -> None:
    recipe = write_recipe(tmp_path, steps=2)
    settings = {"model.init": "deferred", "optimizer.kind": "sgd"}
    alone, first = train(recipe, "alone", 1, settings)
    sharded, second = train(recipe, "sharded", 2, {**settings, "parallel.shard": 2})
    assert (first.code, second.code) == (0, 0)
    assert losses(sharded) == pytest.approx(losses(alone), rel=1e-5)
    assert max_error(model_of(alone), model_of(sharded)) < 1e-4


def fit(recipe: Path, name: str) -> int:
    """Train or resume in this process, and return the number of random values that initializers have drawn."""
    trainer = Trainer(str(recipe), ["model.init=deferred", "workers=1", f"run.folder={recipe.parent / name}"])
    with CountDraws() as draws:
        trainer.fit()
    return draws.count


def test_a_resume_draws_no_weights_and_is_exact(tmp_path: Path) -> None:
    recipe = write_recipe(tmp_path, steps=4)
    drawn = fit(recipe, "run")
    expected = {name: each.clone() for name, each in model_of(tmp_path / "run").items()}
    assert drawn >= sum(each.numel() for each in expected.values() if each.dim() > 1)

    oldest, newest = sorted((tmp_path / "run/snapshots").glob("step-*"))
    shutil.rmtree(newest)
    assert fit(recipe, "run") == 0
    assert max_error(expected, model_of(tmp_path / "run")) == 0

    shutil.rmtree(newest)
    for path in oldest.glob("*.json"):
        path.unlink()
    with pytest.raises(TrainingKitError, match="snapshot"):  # It must not train on the stand-ins.
        fit(recipe, "run")


def test_a_run_of_an_earlier_release_rebuilds_its_random_weights(tmp_path: Path) -> None:
    """The stored recipe has no `model.init`, the run has no snapshot, and a new run of its size would be deferred."""
    run = RunFolder(tmp_path)
    text = write_recipe(tmp_path, steps=2).read_text()
    run.recipe.write_text(text.replace("feed_forward = 32", "feed_forward = 160000"))
    stored = load_run_recipe(run)
    info = open_data(stored).info
    assert load_recipe(str(run.recipe)).model_section().defers_random_weights(info)

    model = build_initial_model(stored, info)
    torch.manual_seed(stored.run.seed)
    expected = transformers.LlamaForCausalLM(model.config)
    assert all(map(torch.equal, model.parameters(), expected.parameters(), strict=False))
