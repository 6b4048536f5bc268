"""Remote and large corpora are read shard by shard: what is read, how much is fetched, and what happens on failures."""

import io
import itertools
import shutil
import threading
from collections import Counter

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest

from support.streamed_corpora import (
    END,
    SHARD_BYTES,
    as_jsonl,
    documents,
    epoch_tokens,
    labeled_tokens,
    marks,
    tokenizer_of,
    tokens_in_corpus_order,
    use_small_shards,
)
from trainingkit.config.phase import PhaseSection
from trainingkit.core.errors import ConfigError, DataError, StorageError
from trainingkit.data import remote
from trainingkit.data.loader import Loader
from trainingkit.data.mixture import sample_order
from trainingkit.data.sources.auto import AutoData
from trainingkit.data.sources.corpus import CorpusData
from trainingkit.data.text import readers
from trainingkit.data.text.build import BuildOptions, build_tokens
from trainingkit.data.text.whole_text import WholeText
from trainingkit.trainer.balance.deal import CostModel, MicroBatchLimit
from trainingkit.trainer.balance.global_loader import GlobalLoader
from trainingkit.trainer.checkpoint.phase_start import data_position

SEQ_LEN = 32


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    use_small_shards(monkeypatch, tmp_path / "cache")
    monkeypatch.setattr(remote, "FIRST_PAUSE_S", 0.001)
    yield tmp_path / "cache"
    finish_reading_ahead()


def finish_reading_ahead():
    for thread in threading.enumerate():
        if thread.name == "data-read-ahead":
            thread.join()


def corpus_at(path, **settings):
    return CorpusData(path=str(path), **{"seq_len": SEQ_LEN, "vocab_size": 300, "stream": "on"} | settings)


def write_shards(folder, count):
    folder.mkdir()
    for number in range(count):
        (folder / f"{number:03}.jsonl").write_bytes(as_jsonl(documents(f"s{number}x", 40)).ljust(SHARD_BYTES))
    return folder


def put_shards(bucket, name, count):
    """Store compressed shards, each of which is larger than `SHARD_BYTES`, and return their folder's URL."""
    for number in range(count):
        bucket.put(f"{name}/{number:03}.jsonl.gz", as_jsonl(documents(f"s{number}x", 450), compress=True))
    return f"{bucket.url}/{name}"


def fetched(bucket):
    """Return the objects that were downloaded since the last call."""
    finish_reading_ahead()
    keys = [request.key for request in bucket.requests if request.method == "GET" and request.key]
    bucket.requests.clear()
    return keys


def as_parquet(texts):
    pyarrow.parquet.write_table(pyarrow.table({"text": texts}), file := io.BytesIO())
    return file.getvalue()


def test_an_epoch_has_all_text_once(tmp_path):
    (folder := tmp_path / "corpus").mkdir()
    texts = {name: documents(name, 400) for name in ("lines", "rows", "gzip", "zstd", "parquet")}
    texts["dense"] = documents("dense", 200, words=["q7", "z9x", "k"])  # Its bytes hold far more tokens.
    (folder / "lines.txt").write_text("\n".join(texts["lines"]), encoding="utf-8")
    (folder / "rows.jsonl").write_bytes(as_jsonl(texts["rows"] + texts["dense"]))
    (folder / "a.jsonl.gz").write_bytes(as_jsonl(texts["gzip"], compress=True))
    (folder / "a.jsonl.zst").write_bytes(pyarrow.compress(as_jsonl(texts["zstd"]), "zstd", asbytes=True))
    (folder / "a.parquet").write_bytes(as_parquet(texts["parquet"]))
    settings = corpus_at(folder, seq_len=128)
    corpus, tokenizer = settings.open(), tokenizer_of(settings)
    held_out = set(marks(tokenizer, corpus.validation.stream.read(0, len(corpus.validation.stream)).tolist()))
    seen = Counter(marks(tokenizer, epoch_tokens(corpus.train)))
    everything = {text.partition(" ")[0] for each in texts.values() for text in each}
    assert held_out and seen == Counter(everything - held_out)


def write_unequal_shards(folder, count):
    """Write shards of one size, of which every third has far more tokens, and every third far fewer."""
    folder.mkdir()
    for number in range(count):
        texts = documents(f"s{number}x", *[(40,), (70, ["q7", "z9x", "k"]), (10,)][number % 3])
        (folder / f"{number:03}.jsonl").write_bytes(as_jsonl(texts).ljust(SHARD_BYTES))
    return folder


def rows_of(loader, steps):
    return [tuple(row) for _ in range(steps) for row in next(loader)["labels"].tolist()]


@pytest.mark.long
def test_a_resume_continues_a_counted_epoch_without_reading_the_earlier_shards(tmp_path, cache):
    settings = corpus_at(write_unequal_shards(tmp_path / "corpus", 60), seq_len=256)

    def new_loader():
        source = settings.open().train
        loader = Loader(source, 8, seed=0, threads=0)
        loader.expect(len(source), epochs=1, step_samples=8)
        return loader

    def prepared_shards():
        finish_reading_ahead()
        return len(list(cache.glob("trainingkit/shards/*.tokens")))

    loader = new_loader()
    rows_of(loader, 1)
    assert prepared_shards() <= 2 + 4
    rows_of(loader, len(loader.source) * 9 // 10 // 8)
    state = loader.state_dict()
    expected = rows_of(loader, 3)
    prepared_shards()
    shutil.rmtree(cache / "trainingkit/shards")
    resumed = new_loader()
    resumed.load_state_dict(state)
    assert rows_of(resumed, 3) == expected and resumed.state_dict() == loader.state_dict()
    assert prepared_shards() <= 2 * 16


@pytest.mark.long_variants
@pytest.mark.parametrize(("stream", "seq_len"), [("off", 128), ("on", 128), ("on", 256)])
def test_a_phase_with_other_weights_repeats_no_text(tmp_path, stream, seq_len):
    folders = [write_shards(tmp_path / "web", 16), tmp_path / "code"]
    folders[1].mkdir()
    (folders[1] / "a.jsonl").write_bytes(as_jsonl(documents("code", 600)))

    def mixture(weights, length):
        sources = [{"path": str(path), "weight": weight} for path, weight in weights]
        settings = CorpusData(sources=sources, seq_len=length, tokenizer=str(tokenizer_path), stream=stream)
        return settings.open()

    tokenizer_path = corpus_at(folders[0]).tokenizer_path()
    tokenizer = tokenizer_of(corpus_at(folders[0]))
    first = Loader(mixture([(folders[0], 3), (folders[1], 1)], 128).train, 8, seed=0, threads=0)
    before = rows_of(first, 6)
    corpus = mixture([(folders[1], 1), (folders[0], 2)], seq_len)
    phase = PhaseSection(earlier_sources=[1, 0])
    state = data_position({"feed": {"loader": first.state_dict()}}, phase, 1, corpus.info)["feed"]["loader"]
    after = []
    for _ in range(2):  # The second loader resumes the phase.
        loader = Loader(corpus.train, 8, seed=1, threads=0)
        loader.load_state_dict(state)
        after += rows_of(loader, 2)
        state = loader.state_dict()
    seen = [mark for row in before + after for mark in marks(tokenizer, [token for token in row if token >= 0])]
    assert len(seen) > 50 and len(set(seen)) == len(seen)


def test_a_short_shard_is_padded_without_labels(tmp_path):
    folder = write_shards(tmp_path / "corpus", 12)
    (folder / "000.jsonl").write_bytes(as_jsonl(["only these few words"]).ljust(SHARD_BYTES))
    settings = corpus_at(folder)
    corpus = settings.open()
    assert tokenizer_of(settings).decode(epoch_tokens(corpus.train), False).count(f"only these few words{END}") == 1
    assert {len(corpus.train.sample(index)["input_ids"]) for index in range(len(corpus.train))} == {SEQ_LEN}


def test_copies_of_the_validation_text_are_not_trained_on(tmp_path):
    folder = write_shards(tmp_path / "corpus", 12)
    settings = corpus_at(folder)
    held_out = tokenizer_of(settings).decode(labeled_tokens(settings.open().validation, range(8)), False).split(END)[1]
    (folder / "000.jsonl").write_bytes(as_jsonl([held_out, *documents("s0x", 39)]).ljust(SHARD_BYTES))
    corpus, tokenizer = settings.open(), tokenizer_of(settings)
    assert held_out in tokenizer.decode(labeled_tokens(corpus.validation, range(len(corpus.validation))), False)
    assert held_out not in tokenizer.decode(epoch_tokens(corpus.train), False)


def test_copies_are_also_removed_from_plain_text(tmp_path):
    (folder := tmp_path / "corpus").mkdir()
    lines = [text.ljust(100, ".") for text in documents("line", 300)]
    (folder / "a.txt").write_text("\n".join(lines), encoding="utf-8")
    shutil.copy(folder / "a.txt", folder / "b.txt")
    settings = corpus_at(folder, seq_len=128)
    corpus, tokenizer = settings.open(), tokenizer_of(settings)
    held_out = set(marks(tokenizer, corpus.validation.stream.read(0, len(corpus.validation.stream)).tolist()))
    assert held_out and held_out.isdisjoint(marks(tokenizer, epoch_tokens(corpus.train)))


@pytest.mark.parametrize("stream", ["on", "off"])
def test_overlapping_sources_do_not_train_on_each_others_validation_text(tmp_path, stream):
    folder = write_shards(tmp_path / "corpus", 8)
    sources = [{"path": str(folder), "weight": 1.0}, {"path": str(folder / "00[1-3].jsonl"), "weight": 1.0}]
    settings = CorpusData(sources=sources, seq_len=128, vocab_size=300, stream=stream)
    corpus, tokenizer = settings.open(), tokenizer_of(settings)
    for split, other in zip(corpus.validation.sources, reversed(corpus.train.sources), strict=True):
        held_out = set(marks(tokenizer, split.stream.read(0, len(split.stream)).tolist()))
        assert held_out and held_out.isdisjoint(marks(tokenizer, labeled_tokens(other, range(len(other)))))


def test_validation_files_that_repeat_the_training_text_get_a_warning(tmp_path):
    folder = write_shards(tmp_path / "corpus", 4)
    shutil.copy(folder / "001.jsonl", tmp_path / "copy.jsonl")
    assert corpus_at(folder, validation_path=str(tmp_path / "copy.jsonl")).open().info.warnings
    assert not corpus_at(folder).open().info.warnings


def test_a_few_large_local_files_are_read_whole(tmp_path, monkeypatch):
    monkeypatch.setattr(readers, "MAX_WHOLE_TEXT_BYTES", 2 * SHARD_BYTES)
    (folder := tmp_path / "corpus").mkdir()
    chosen = []
    for number in range(5):
        (folder / f"{number}.jsonl.gz").write_bytes(as_jsonl(documents(f"s{number}x", 450), compress=True))
        chosen.append(type(readers.choose_reader(corpus_at(folder, stream="auto"), is_mixed=False)))
    assert chosen == [WholeText] * 4 + [readers.StreamedText]


def test_steps_hold_the_same_samples_on_any_ranks_and_mix_many_shards(tmp_path):
    settings = corpus_at(write_shards(tmp_path / "corpus", 48))
    source, start = settings.open().train, {"seed": 1, "shuffle": True, "samples": 2000}
    order = sample_order(source, 1)
    expected = sorted(source.sample(int(index))["input_ids"].tolist() for index in order.indices(2000, 24))
    for ranks in (1, 3):
        loaders = [Loader(source, 24 // ranks, 1, rank, ranks, threads=0) for rank in range(ranks)]
        for loader in loaders:
            loader.load_state_dict(start | {"length": len(source)})
        assert sorted(row for loader in loaders for row in next(loader)["input_ids"].tolist()) == expected
    seen = marks(tokenizer_of(settings), labeled_tokens(source, order.indices(2000, 64)))
    assert len({mark.partition("x")[0] for mark in seen}) > 8
    assert (order.indices(0, 64) != sample_order(source, 2).indices(0, 64)).mean() > 0.9


@pytest.mark.long
def test_the_cache_stays_within_its_limit_and_deleted_shards_come_back(tmp_path, cache):
    source = corpus_at(write_shards(tmp_path / "corpus", 100), cache_size="1kB", seq_len=256).open().train
    tokens = epoch_tokens(source)
    finish_reading_ahead()
    # The limit is raised to two groups of 16 shards.
    assert sum(path.stat().st_size for path in cache.glob("trainingkit/shards/*")) < 0.4 * 2 * len(tokens)
    first = tokens_in_corpus_order(source.sources[0], [len(source)])  # the first counted window of the first shard
    assert first == tokens[: len(first)]


@pytest.mark.long
def test_a_start_and_a_resume_fetch_no_more_of_a_tenfold_corpus(bucket, cache):
    downloads = {}
    for count in (8, 80):
        shutil.rmtree(cache, ignore_errors=True)
        source = corpus_at(put_shards(bucket, f"c{count}", count), stream="auto").open().train
        next(Loader(source, 8, seed=0, threads=0))
        downloads[count] = fetched(bucket)
    assert len(downloads[8]) == len(downloads[80]) == 4 + 2  # the sample, and the first group

    position = len(source) // 2
    expected = labeled_tokens(source, sample_order(source, 0).indices(position, 64))
    shutil.rmtree(cache)
    fetched(bucket)
    source = corpus_at(f"{bucket.url}/c80").open().train
    assert labeled_tokens(source, sample_order(source, 0).indices(position, 64)) == expected
    assert len(fetched(bucket)) <= 4 + 16


@pytest.mark.long
def test_each_host_fetches_its_part_of_the_shards_once_and_ahead_of_time(bucket, tmp_path, monkeypatch):
    url, parts = put_shards(bucket, "web", 46), []
    for host in range(2):
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / f"host{host}"))
        sources = [corpus_at(url, seq_len=512).open().train for _ in range(2)]
        fetched(bucket)
        options = {"samples": 32, "cost_model": CostModel(), "limit": MicroBatchLimit(), "seed": 0, "world_size": 4}
        ranks = [GlobalLoader(each, rank=2 * host + n, threads=0, **options) for n, each in enumerate(sources)]
        steps = len(sources[0]) // 32
        for _ in range(steps // 2):
            list(map(next, ranks))
        early = fetched(bucket)
        for _ in range(steps // 2, steps * 7 // 10):
            list(map(next, ranks))
        parts.append(early + fetched(bucket))
        assert len(early) >= 0.9 * len(parts[-1])  # The last group is there before it begins.
    assert all(len(part) == len(set(part)) <= 0.65 * 46 for part in parts)


@pytest.mark.long
def test_an_outage_is_waited_out_and_a_replaced_shard_is_an_error(bucket):
    source = corpus_at(put_shards(bucket, "web", 3)).open().train
    bucket.fault = lambda _: 403
    with pytest.raises(StorageError):  # Credentials do not come back by waiting.
        source.sample(0)

    failures = itertools.repeat(503, 12)  # more than the client's own retries
    bucket.fault = lambda _: next(failures, None)
    assert len(source.sample(0)["input_ids"]) == SEQ_LEN
    bucket.put("web/002.jsonl.gz", bucket.get("web/002.jsonl.gz")[::-1])
    with pytest.raises(DataError, match="changed") as error:
        source.sample(len(source) - 1)
    assert "web/002.jsonl.gz" in error.value.found


def test_a_damaged_shard_is_named(tmp_path):
    folder = write_shards(tmp_path / "corpus", 12)
    (folder / "000.jsonl").write_bytes((as_jsonl(["fine"]) + b'{"text": \n').ljust(SHARD_BYTES))
    with pytest.raises(DataError, match=r"corpus/000\.jsonl"):
        corpus_at(folder).open().train.sample(0)


def test_small_remote_data_reads_like_local_data(bucket, tmp_path):
    (folder := tmp_path / "corpus").mkdir()
    for name, count in (("train", 60), ("validation", 9)):
        (folder / f"{name}.jsonl").write_bytes(as_jsonl(documents(name, count)))
    url = bucket.put_folder("corpus", folder)
    assert corpus_at(url).open().info == corpus_at(folder).open().info
    assert corpus_at(f"{url}/tr*.jsonl").open().info.sha256 == corpus_at(folder / "train.jsonl").open().info.sha256
    files = AutoData(path=f"{url}/train.jsonl", validation_path=f"{url}/validation.jsonl").fetched().files()
    assert [file.path.read_bytes() for file in (*files.train, *files.validation)] == [
        path.read_bytes() for path in sorted(folder.iterdir())
    ]
    with pytest.raises(DataError, match="nothing at this URL"):
        corpus_at(f"{url}-typo").open()
    with pytest.raises(ConfigError):
        corpus_at("ftp://127.0.0.1/corpus").open()


def test_a_remote_token_folder_gives_each_token_once(bucket, tmp_path):
    options = BuildOptions(train_bpe=300, shard_bytes=20_000)
    build_tokens(str(write_shards(tmp_path / "text", 8)), tmp_path / "tokens", options, lambda *_: None)
    stored = np.concatenate([np.fromfile(path, "<u2") for path in sorted(tmp_path.glob("tokens/train-*.bin"))])
    source = corpus_at(bucket.put_folder("tokens", tmp_path / "tokens"), stream="auto").open().train
    assert fetched(bucket).count("tokens/train-00000.bin") == 0
    assert epoch_tokens(source) == stored.tolist()
