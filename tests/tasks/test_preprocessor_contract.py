"""A model is trained on the inputs that its exported preprocessor produces.

Each case opens a recipe's data, saves the preprocessor as a run does, and loads it with transformers' auto classes.
The oracle is that preprocessor, applied to the raw data as a user of the export would apply it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from PIL import Image
from transformers.image_utils import load_image

from support import pretrained
from support.streamed_corpora import as_jsonl, documents, use_small_shards
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.contract import IGNORED, Corpus
from trainingkit.data.mixture import sample_order
from trainingkit.data.text.build import BuildOptions, build_tokens
from trainingkit.tasks.registry import TASKS
from trainingkit.trainer.setup.open_data import load_preprocessor, open_data, save_preprocessing
from trainingkit.upgrade.data_position import has_upgraded_samples, upgrade_loop_state

SEQ_LEN = 32
TEXTS = documents("web", 400, ["river", "stone", "bridge", "market"])
ROWS = [{"a": f"the cat {n}", "b": f"a dog {'ran ' * (n % 3)}", "label": "yes" if n % 2 else "no"} for n in range(24)]
SHAPE = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    use_small_shards(monkeypatch, tmp_path / "cache")


def model(name: str) -> str:
    """Write a model folder, or a configuration without a tokenizer, and return its path."""
    if name.endswith(".json"):
        Path(name).write_text(json.dumps({"model_type": Path(name).stem, "vocab_size": 280} | SHAPE))
        return name
    build = {
        "bert": pretrained.tiny_encoder,
        "llama": pretrained.tiny_chat_model,
        "t5": pretrained.tiny_seq2seq_model,
        "vit": pretrained.tiny_image_model,
    }
    return str(build[name](Path(name)))


def text(_tokenizer: str) -> list[str]:
    Path("text").mkdir(exist_ok=True)
    for number in range(8):
        Path(f"text/{number}.jsonl").write_bytes(as_jsonl(TEXTS[number::8]))
    return ["data.path=text", f"data.seq_len={SEQ_LEN}"]


def streamed_text(tokenizer: str) -> list[str]:
    return [*text(tokenizer), "data.stream=on"]


def token_folder(tokenizer: str) -> list[str]:
    text(tokenizer)
    build_tokens("text", Path("tokens"), BuildOptions(tokenizer=Path(tokenizer)), lambda *_: None)
    return ["data.path=tokens", f"data.seq_len={SEQ_LEN}"]


def streamed_token_folder(tokenizer: str) -> list[str]:
    return [*token_folder(tokenizer), "data.stream=on"]


def mixture(tokenizer: str) -> list[str]:
    token_folder(tokenizer)
    return ['data.path=["1:text", "1:tokens"]', f"data.seq_len={SEQ_LEN}"]


def chats(_tokenizer: str) -> list[str]:
    return [f"data.path={pretrained.write_chats(Path('chats.jsonl'))}"]


def table(**columns: str) -> Callable[[str], list[str]]:
    def write(_tokenizer: str) -> list[str]:
        rows = [{name: row[key] for name, key in columns.items()} for row in ROWS]
        return [f"data.path={pretrained.write_rows(Path('rows.jsonl'), rows)}"]

    return write


def pictures(mode: str, *shapes: tuple[int, int]) -> Callable[[str], list[str]]:
    def write(_tokenizer: str) -> list[str]:
        generator = np.random.default_rng(0)
        for number in range(24):
            path = Path(f"pictures/class{number % 2}/{number}.png")
            path.parent.mkdir(parents=True, exist_ok=True)
            pixels = generator.integers(0, 256, (*shapes[number % len(shapes)], 3), np.uint8)
            Image.fromarray(pixels).convert(mode).save(path)
        return ["data.path=pictures"]

    return write


def samples(corpus: Corpus) -> Iterator[dict[str, np.ndarray]]:
    """Yield an epoch of training samples and the validation samples, without padding."""
    train = sample_order(corpus.train, 0).indices(0, len(corpus.train)).tolist()
    for source, indices in ((corpus.train, train), (corpus.validation, range(len(corpus.validation)))):
        for index in indices:
            yield {name: np.asarray(values) for name, values in source.sample(index).items()}


def affixes(tokenizer: Any) -> tuple[list[int], list[int]]:
    bare = tokenizer("a", add_special_tokens=False)["input_ids"]
    framed = tokenizer("a")["input_ids"]
    start = framed.index(bare[0])
    return framed[:start], framed[start + len(bare) :]


def check_masked_windows(corpus: Corpus, tokenizer: Any) -> None:
    """Each window is a text between the special tokens, and a prompt's mask replaces a word as training does."""
    prefix, suffix = affixes(tokenizer)
    assert len(prefix) == len(suffix) == 1, "a classifier reads the first position"
    windows = []
    for sample in samples(corpus):
        ids, labels = sample["input_ids"].tolist(), sample["labels"]
        assert (ids[:1], ids[-1:]) == (prefix, suffix) and len(ids) <= SEQ_LEN
        assert labels[0] == labels[-1] == IGNORED
        windows.append(np.where(labels == IGNORED, ids, labels)[1:-1].tolist())
        assert prefix == suffix or prefix[0] not in windows[-1]
    assert max(map(len, windows)) == SEQ_LEN - 2 and corpus.info.seq_len == SEQ_LEN
    check_text(windows, tokenizer)

    stone = tokenizer(" stone", add_special_tokens=False)["input_ids"]
    if len(stone) == 1:
        masked = [tokenizer.mask_token_id if each == stone[0] else each for each in tokenizer("a stone")["input_ids"]]
        assert tokenizer(f"a {tokenizer.mask_token}")["input_ids"] == masked


def check_causal_windows(corpus: Corpus, tokenizer: Any) -> None:
    """The token that starts a prompt also starts each window, or else each document."""
    prefix, _ = affixes(tokenizer)
    windows = [sample["input_ids"][sample["labels"] != IGNORED].tolist() for sample in samples(corpus)]
    for ids in windows if prefix else ():
        starts = [after for before, after in pairwise(ids) if before == tokenizer.eos_token_id]
        assert ids[:1] == prefix or set(starts) <= set(prefix)
    assert max(map(len, windows)) == SEQ_LEN == corpus.info.seq_len
    check_text(windows, tokenizer)


def check_text(windows: list[list[int]], tokenizer: Any) -> None:
    """Between the special tokens lie pieces of the documents, as the tokenizer encodes them, and little is missing."""
    encoded = tokenizer(TEXTS, add_special_tokens=False)["input_ids"]
    known = "\0".join("".join(map(chr, ids)) for ids in encoded)
    special = dict.fromkeys([*tokenizer.all_special_ids, *affixes(tokenizer)[0]], 0)
    pieces = [piece for ids in windows for piece in "".join(map(chr, ids)).translate(special).split("\0")]
    assert sum(piece not in known for piece in pieces) <= 2, "only the cut between the two splits may divide a word"
    assert sum(map(len, pieces)) > 0.95 * sum(map(len, encoded))


def check_rows(encode: Callable[[Any], list[dict[str, Any]]]) -> Callable[[Corpus, Any], None]:
    """The samples are exactly what `encode` returns for the raw rows."""

    def check(corpus: Corpus, tokenizer: Any) -> None:
        expected = encode(tokenizer)
        names = [name for name in expected[0] if name != "attention_mask"]  # Batches get their mask when padded.
        found = [[sample[name].tolist() for name in names] for sample in samples(corpus)]
        assert sorted(found) == sorted([list(row[name]) for name in names] for row in expected)

    return check


def check_chats(corpus: Corpus, tokenizer: Any) -> None:
    """A sample is the rendered chat, up to the token at which generation stops."""
    found = {tuple(sample["input_ids"].tolist()) for sample in samples(corpus)}
    for number in range(24):
        ids = tokenizer.apply_chat_template(pretrained.chat(number), return_dict=True)["input_ids"]
        end = len(ids) - ids[::-1].index(tokenizer.eos_token_id)
        assert tuple(ids[:end]) in found or tuple(ids) in found


def check_images(corpus: Corpus, processor: Any) -> None:
    """Without augmentation, a sample is the processed file. transformers' pipelines convert it to RGB first."""
    files = sorted(Path("pictures").rglob("*.png"))
    expected = np.stack([processor(Image.open(file).convert("RGB"))["pixel_values"][0] for file in files])
    for index in range(len(corpus.validation)):
        errors = np.abs(expected - np.asarray(corpus.validation.sample(index)["pixel_values"]))
        assert errors.max(axis=(1, 2, 3)).min() < 1e-4


def one_channel(model: str) -> list[str]:
    return [*pictures("L", (20, 30), (24, 24))(model), "data.channels=1", "data.mean=[0.3]"]


def check_one_channel(corpus: Corpus, processor: Any) -> None:
    check_images(corpus, lambda picture: processor(picture.convert("L")))


def plain_pictures(model: str) -> list[str]:
    return [*pictures("RGB", (20, 30))(model), "data.preprocessing=plain"]


def phone_photos(_model: str) -> list[str]:
    generator = np.random.default_rng(0)
    for number in range(4):
        Path(f"pictures/class{number % 2}").mkdir(parents=True, exist_ok=True)
        coarse = Image.fromarray(generator.integers(0, 256, (24, 32, 3), np.uint8))
        exif = Image.Exif()
        exif[0x0112] = 6
        coarse.resize((2005, 1499)).save(f"pictures/class{number % 2}/{number}.jpg", quality=90, exif=exif)
    return ["data.path=pictures"]


def check_reduced_photos(corpus: Corpus, processor: Any) -> None:
    """A JPEG that is decoded at a reduced size is on average within one of 255 levels of the processed file."""
    pictures = map(load_image, map(str, Path("pictures").rglob("*.jpg")))
    expected = np.stack([processor(picture)["pixel_values"][0] for picture in pictures])
    for sample in samples(corpus):
        levels = np.abs(expected - sample["pixel_values"]) * 255 * max(processor.image_std)
        assert 0 < levels.mean(axis=(1, 2, 3)).min() < 1


class Case(NamedTuple):
    task: str
    recipe: str
    model: str | None
    data: Callable[[str], list[str]]
    check: Callable[[Corpus, Any], None]


single = check_rows(lambda tokenizer: [tokenizer(row["a"]) for row in ROWS])
pairs = check_rows(lambda tokenizer: [tokenizer(row["a"], row["b"]) for row in ROWS])
targets = check_rows(lambda tokenizer: [tokenizer(row["a"], text_target=row["b"]) for row in ROWS])
CORPORA = (text, streamed_text, token_folder, streamed_token_folder, mixture)
CASES = {
    **{f"pretrain-bert-{d.__name__}": Case("masked_lm", "pretrain", "bert", d, check_masked_windows) for d in CORPORA},
    **{
        f"pretrain-llama-{d.__name__}": Case("causal_lm", "pretrain", "llama", d, check_causal_windows) for d in CORPORA
    },
    "pretrain-bert-own-tokenizer": Case("masked_lm", "pretrain", "bert.json", text, check_masked_windows),
    "pretrain-default": Case("causal_lm", "pretrain", None, text, check_causal_windows),
    "finetune-bert-text": Case("masked_lm", "finetune", "bert", text, check_masked_windows),
    "finetune-bert-token_folder": Case("masked_lm", "finetune", "bert", token_folder, check_masked_windows),
    "finetune-llama-text": Case("causal_lm", "finetune", "llama", text, check_causal_windows),
    "finetune-llama-token_folder": Case("causal_lm", "finetune", "llama", token_folder, check_causal_windows),
    "chats": Case("sft", "finetune", "llama", chats, check_chats),
    "bert-classes": Case("text_classification", "finetune", "bert", table(text="a", label="label"), single),
    "bert-pairs": Case("text_classification", "finetune", "bert", table(text1="a", text2="b", label="label"), pairs),
    "t5": Case("seq2seq", "finetune", "t5", table(source_text="a", target="b"), targets),
    "finetune-vit": Case("image_classification", "finetune", "vit", pictures("RGB", (20, 30)), check_images),
    "pretrain-square": Case("image_classification", "pretrain", None, pictures("RGB", (24, 24)), check_images),
    "pretrain-gray": Case("image_classification", "pretrain", None, pictures("L", (24, 24)), check_images),
    "pretrain-photos": Case(
        "image_classification", "pretrain", None, pictures("RGB", (40, 64), (90, 48)), check_images
    ),
    "pretrain-one-channel": Case("image_classification", "pretrain", None, one_channel, check_one_channel),
    "pretrain-phone": Case("image_classification", "pretrain", None, phone_photos, check_reduced_photos),
    "finetune-phone": Case("image_classification", "finetune", "vit", phone_photos, check_reduced_photos),
    "finetune-plain": Case("image_classification", "finetune", "vit", plain_pictures, check_images),
    "pretrain-vit": Case("image_classification", "pretrain", "vit", pictures("RGB", (20, 30)), check_images),
}


def open_case(case: Case, *settings: str) -> Corpus:
    path = case.model and model(case.model)
    named = [f"model.path={path}"] if path else []
    return open_data(load_recipe(case.recipe, [*named, *case.data(path or ""), *settings]))


@pytest.mark.parametrize("name", CASES)
@pytest.mark.long_variants
def test_training_inputs_equal_those_of_the_saved_preprocessor(name: str) -> None:
    case = CASES[name]
    corpus = open_case(case)
    assert corpus.info.objective in (case.task, None)
    run = RunFolder(Path("run").absolute())
    run.create()
    save_preprocessing(run, corpus)
    case.check(corpus, load_preprocessor(run))


def test_every_task_has_a_case() -> None:
    assert {case.task for case in CASES.values()} == set(TASKS.names())


def test_sequence_length_must_exceed_the_special_tokens() -> None:
    with pytest.raises(ConfigError) as refused:
        open_case(CASES["pretrain-bert-text"], "data.seq_len=2")
    assert refused.value.field == "data.seq_len"


@pytest.mark.parametrize("name", ["pretrain-bert-text", "pretrain-bert-streamed_text", "pretrain-llama-token_folder"])
@pytest.mark.long_variants
def test_position_in_bare_windows_continues_at_the_same_fraction(name: str) -> None:
    case = CASES[name]
    recipe = load_recipe(case.recipe, [f"model.path={model(case.model or '')}", *case.data(case.model or "")])
    bare, framed = recipe.data_section().open().info, open_data(recipe).info
    loader = {"samples": 2 * bare.train_samples, "length": bare.train_samples}
    state = {"data_sha256": bare.sha256, "feed": {"loader": loader}}
    run = RunFolder(Path("run").absolute())

    assert has_upgraded_samples(run, state, framed)
    assert upgrade_loop_state(state, framed)["feed"]["loader"]["samples"] == 2 * framed.train_samples
    assert not has_upgraded_samples(run, state | {"data_sha256": "other data"}, framed)
    assert not has_upgraded_samples(run, upgrade_loop_state(state, framed), framed)
