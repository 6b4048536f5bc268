"""What every registered task guarantees. A new file in `tasks/kinds` is picked up, and needs an example."""

import shutil

import pytest
import torch

from support.kind_examples import TASK_EXAMPLES
from support.task_oracles import MODEL_CLASSES, compare_with_transformers
from trainingkit.data.batch import eval_batches
from trainingkit.models import MODELS
from trainingkit.precision.compute import ComputePrecision
from trainingkit.tasks import TASKS
from trainingkit.trainer.evaluate import evaluate

CPU = torch.device("cpu")


@pytest.mark.parametrize("name", TASKS.names())
def test_task_is_detected_from_example_data_and_digests_are_path_independent(name, prepare, models, tmp_path) -> None:
    task = TASKS.get(name)()
    path = TASK_EXAMPLES[name](tmp_path)
    corpus = prepare(path, task.families[0])
    info = corpus.info
    assert (info.objective, info.model_class) == (name, task.model_class)
    assert (len(corpus.train), len(corpus.validation)) == (info.train_samples, info.validation_samples)
    assert min(info.train_samples, info.validation_samples) > 0 and not info.warnings
    assert any(line.startswith("sample:") and "[[" in line for line in info.overview)
    assert hasattr(corpus.preprocessor, "save_pretrained") and info.tokenizer_sha256
    moved = prepare(path.rename(path.with_stem("other")), shutil.copytree(models[task.families[0]], tmp_path / "m"))
    assert (moved.info.sha256, moved.info.tokenizer_sha256) == (info.sha256, info.tokenizer_sha256)


@pytest.mark.parametrize(("name", "family"), [(n, f) for n in TASKS.names() for f in TASKS.get(n).families])
def test_the_loss_does_not_depend_on_batch_size_or_padding(name, family, prepare, models, tmp_path) -> None:
    path = TASK_EXAMPLES[name](tmp_path)
    settings = {"task": name, "seq_len": 48, "validation_share": 0.3}
    corpus, fixed = (prepare(path, family, fixed_length=fixed, **settings) for fixed in (False, True))
    model = MODELS.get("hf")(path=models[family]).build(corpus.info)

    def evaluate_in_batches(source, size):
        batches = eval_batches(source, size)
        return evaluate(
            model, batches, info=corpus.info, group=None, compute=ComputePrecision("fp32", CPU), device=CPU
        )[0]

    expected = pytest.approx(evaluate_in_batches(corpus.validation, 1), rel=1e-5)
    assert (
        evaluate_in_batches(corpus.validation, 4) == expected and evaluate_in_batches(fixed.validation, 2) == expected
    )
    assert len({tuple(value.shape for value in batch.values()) for batch in eval_batches(fixed.train, 1)}) == 1


@pytest.mark.parametrize("name", MODEL_CLASSES)
def test_the_first_loss_and_the_export_match_transformers(name, models, tmp_path) -> None:
    losses = compare_with_transformers(name, models[TASKS.get(name).families[0]], tmp_path, "optimizer.lr=0.01")
    for which, (ours, reference) in losses.items():
        assert ours == pytest.approx(reference, abs=1e-4), which
