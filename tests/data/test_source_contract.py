"""The contract of every registered data source. A new file in `data/sources` is picked up, and needs an example."""

import tomllib
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from support.kind_examples import SOURCE_EXAMPLES
from trainingkit.core import toml
from trainingkit.core.section import choose
from trainingkit.data import SOURCES, Corpus, Source

MOST = 40
"""Samples that are looked at of each side."""


@pytest.fixture(params=SOURCES.names(), scope="module")
def table(request, tmp_path_factory) -> dict:
    """Return the example [data] table of each registered source."""
    return {"kind": request.param, **SOURCE_EXAMPLES[request.param](tmp_path_factory.mktemp(request.param))}


@pytest.fixture(scope="module")
def corpus(table: dict) -> Corpus:
    return choose(SOURCES, table, field="data").open()


def first_samples(side: Source) -> list[dict[str, np.ndarray]]:
    return [side.sample(index) for index in range(min(len(side), MOST))]


def sample_bytes(sample: dict[str, np.ndarray]) -> bytes:
    return b"".join(name.encode() + values.tobytes() for name, values in sorted(sample.items()))


def test_samples_share_one_layout_and_match_the_data_info(corpus: Corpus) -> None:
    info = corpus.info
    assert isinstance(corpus.train, Source) and isinstance(corpus.validation, Source)
    assert (len(corpus.train), len(corpus.validation)) == (info.train_samples, info.validation_samples)
    both = first_samples(corpus.train) + first_samples(corpus.validation)
    layouts = {tuple((name, values.dtype, values.shape) for name, values in sorted(each.items())) for each in both}
    assert len(layouts) == 1
    for each in both:
        if info.task == "language":
            assert each["input_ids"].shape == (info.seq_len,)
            assert info.vocab_size is None or 0 <= each["input_ids"].min() <= each["input_ids"].max() < info.vocab_size
        if info.task == "images":
            assert each["pixel_values"].shape == info.image_shape
            assert info.classes is None or 0 <= each["labels"] < info.classes


def test_train_and_validation_splits_are_disjoint(corpus: Corpus) -> None:
    learned = {sample_bytes(each) for each in first_samples(corpus.train)}
    measured = {sample_bytes(each) for each in first_samples(corpus.validation)}
    assert learned and measured and not learned & measured


def test_reopened_source_gives_the_same_samples_across_threads(table: dict, corpus: Corpus) -> None:
    """The recipe in the run folder reopens the same data, and several threads may read it at once."""
    saved = choose(SOURCES, table, field="data").model_dump(mode="json")
    again = choose(SOURCES, tomllib.loads(toml.dump({"kind": table["kind"], **saved})), field="data").open()
    assert again.info == corpus.info and len(corpus.info.sha256) == 64
    order = [*range(min(len(corpus.train), MOST))] * 2
    with ThreadPoolExecutor(4) as threads:
        read = list(threads.map(again.train.sample, order))
    assert [sample_bytes(each) for each in read] == [sample_bytes(corpus.train.sample(index)) for index in order]
