"""Running text for language modeling: documents are tokenized, concatenated and cut into windows."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import DataError
from trainingkit.core.status import with_progress
from trainingkit.core.units import format_bytes
from trainingkit.data import fields
from trainingkit.data.contract import Corpus, Padding, Sample
from trainingkit.data.files import files_cache_key
from trainingkit.data.rows import Row
from trainingkit.data.sources.stdlib import StdlibData
from trainingkit.data.sources.text import TextData
from trainingkit.data.sources.tokens import TokensData
from trainingkit.data.text.documents import Span, span_bytes, tokenize_spans
from trainingkit.data.text.streams import TokenStream, Windows
from trainingkit.data.text.tables import text_columns
from trainingkit.data.text.tokenizer import load_tokenizer
from trainingkit.tasks import encoding
from trainingkit.tasks.overview import overview_line
from trainingkit.tasks.pretrained import json_digest
from trainingkit.tasks.registry import TaskInput
from trainingkit.tasks.row_samples import table_info
from trainingkit.tasks.sample_cache import DroppedRow, EncodedRow, cached_samples


@dataclass(frozen=True, eq=False)
class FramedWindows:
    """Windows of `width` tokens between the special tokens `prefix` and `suffix`. The last window may be shorter."""

    stream: TokenStream
    width: int
    prefix: Sequence[int]
    suffix: Sequence[int]
    padding: Padding

    def __len__(self) -> int:
        whole, rest = divmod(len(self.stream), self.width)
        return whole + (rest > 1)  # A single token is only the final separator.

    def sample(self, index: int) -> Sample:
        """Return `input_ids` and equal `labels`."""
        text = self.stream.read(index * self.width, min((index + 1) * self.width, len(self.stream)))
        ids = np.concatenate([np.array(self.prefix, np.int64), text, np.array(self.suffix, np.int64)])
        return {"input_ids": ids, "labels": ids.copy()}


def window_corpus(data: TaskInput, prefix: Sequence[int], suffix: Sequence[int]) -> Corpus:
    """Build windows from text files, a text column or a token folder, each between `prefix` and `suffix`."""
    if isinstance(data.source, TokensData):
        # A fine-tune frames its windows, and attends across documents as it does on other running text.
        stored = _open_token_folder(data, data.source).with_info(document_end_id=None)
        if not prefix and not suffix:
            return stored
        assert isinstance(stored.train, Windows) and isinstance(stored.validation, Windows)
        streams, info = [stored.train.stream, stored.validation.stream], stored.info
    else:
        splits, info = _encode_column(data) if data.files.layout == "tables" else _encode_files(data)
        streams = [splits.train.token_stream(), splits.validation.token_stream()]
        stats = splits.validation.cache.stats
        info = dataclasses.replace(info, bytes_per_token=stats.text_bytes / max(1, stats.totals["input_ids"]))
    special = len(prefix) + len(suffix)
    length = min(data.window_len, max(2, *map(len, streams)) + special)
    padding = Padding(data.model.pad_token_id, add_mask=True, lengths={"input_ids": length, "labels": length})
    train, validation = (FramedWindows(stream, length - special, prefix, suffix, padding) for stream in streams)
    if not len(train) or not len(validation):
        raise _too_little_text_error(data)
    counts = f"{len(streams[0])} for training, {len(streams[1])} for validation, in windows of {length}"
    corpus = Corpus(train, validation, info).with_overview(overview_line("tokens", counts))
    return corpus.with_info(train_samples=len(train), validation_samples=len(validation), seq_len=length)


def _tokenize(tokenizer: Any, texts: list[str]) -> list[list[int]]:
    return tokenizer(texts, add_special_tokens=False, return_attention_mask=False, verbose=False)["input_ids"]


def _separator(tokenizer: Any) -> list[int]:
    """Return the token that ends a document, as a list that is empty if the tokenizer has none."""
    return [id_ for id_ in (tokenizer.eos_token_id, tokenizer.sep_token_id) if id_ is not None][:1]


def _text_row(text: str, ids: list[int]) -> EncodedRow:
    return EncodedRow({"input_ids": ids}, text_bytes=len(text.encode()))


def _encode_column(data: TaskInput) -> tuple[encoding.EncodedSplits, DataInfo]:
    tokenizer, columns = data.model.tokenizer, find_text_columns(data)
    bos, separator = tokenizer.decode(data.model.special_affixes[0]), _separator(tokenizer)

    def encode(rows: Sequence[Row]) -> list[EncodedRow | DroppedRow]:
        texts = [encoding.text_of(row, *columns) for row in rows]
        # Windows get their own BOS, and documents their own EOS.
        texts = [text.removeprefix(bos).removesuffix(tokenizer.eos_token or "") for text in texts]
        pairs = zip(rows, texts, _tokenize(tokenizer, texts), strict=True)
        return [
            _text_row(text, ids + separator) if text else encoding.without_text(row, *columns)
            for row, text, ids in pairs
        ]

    splits = encode_text_column(data, encode, columns, "documents")
    return splits, table_info(data.files, splits, "text", columns, data.seq_len, None)


def encode_text_column(
    data: TaskInput, encode: encoding.Encode, columns: Sequence[str], *key: Any
) -> encoding.EncodedSplits:
    """Tokenize a plain-text column, and warn of unused fields, such as a column of answers."""
    can_answer = data.model.family == "decoder"
    lacks_answers = can_answer and fields.may_be_questions(data.files.head, columns[0])
    switches = {} if data.settings.task == "auto" else {"task": "sft"}

    def advise(path: str) -> str:
        kind = fields.name_kind(path)
        if can_answer and (kind == "answer" or (lacks_answers and kind is None)):
            pair = {"text_column": columns[0], "target_column": fields.join_selectors(path)}
            return fields.setting_advice("make it the answer", **switches, **pair)
        return fields.setting_advice("add it to the text", text_column=fields.join_selectors(columns[0], path))

    return encoding.encode_columns(data, encode, [columns], fields.UnusedFieldReport(advise, lacks_answers), *key)


def find_text_columns(data: TaskInput, without: Sequence[str | None] = ()) -> tuple[str, ...]:
    """Return the column with the text, or several if the rows use different names for it."""
    if named := data.column("text_column"):
        return (named,)
    without = tuple(fields.selected_paths(*filter(None, without)))
    head = [
        dataclasses.replace(row, values={name: value for name, value in row.values.items() if name not in without})
        for row in data.files.head
    ]
    return text_columns(head, None)


def _encode_files(data: TaskInput) -> tuple[encoding.EncodedSplits, DataInfo]:
    if not isinstance(data.source, (TextData, StdlibData)):
        raise data.unsuitable_error(
            "language modeling", "text files or a text column", "Use an image model for images."
        )
    train, validation, info = data.source.documents()
    if not train or not validation:
        raise _too_little_text_error(data)
    splits = encoding.EncodedSplits(_encode_spans(data, train), _encode_spans(data, validation))
    files = {span.file.path: span.file.n_bytes for span in (*train, *validation)}
    overview = (overview_line("format", f"plain text; files read: {len(files)} ({format_bytes(sum(files.values()))})"),)
    return splits, dataclasses.replace(info, sha256=splits.sha256, overview=overview)


def _encode_spans(data: TaskInput, spans: Sequence[Span]) -> encoding.CachedSplit:
    def encode() -> Iterator[EncodedRow]:
        tokenizer = data.model.tokenizer
        sizes = {"done": 0, "total": span_bytes(spans)}
        batches = tokenize_spans(spans, partial(_tokenize, tokenizer), _separator(tokenizer))
        for batch in with_progress(batches, lambda _: " of ".join(map(format_bytes, sizes.values()))):
            sizes["done"] += sum(piece.n_bytes for piece, _ in batch)
            results = [_text_row(piece.text, ids) for piece, ids in batch]
            try:
                encoding.check_vocabulary(results, data.model.vocab_size)
            except ValueError as error:
                raise DataError(
                    f"The tokenizer does not match the model: {error}.",
                    field="data.tokenizer",
                    found=str(data.model.tokenizer_folder),
                    next_step="Use the tokenizer that the model was trained with.",
                ) from error
            yield from results

    ranges = [(span.start, span.stop) for span in spans]
    key = [data.model.cache_key(), files_cache_key(span.file for span in spans), ranges]
    return encoding.CachedSplit.whole(cached_samples(json_digest(key), encode))


def _open_token_folder(data: TaskInput, source: TokensData) -> Corpus:
    corpus = source.model_copy(update={"seq_len": data.window_len}).open()
    built_with, model_vocab = load_tokenizer(source.tokenizer_folder).get_vocab(), data.model.tokenizer.get_vocab()
    if differing := sum(model_vocab.get(token) != id_ for token, id_ in built_with.items()):
        raise DataError(
            "The token folder was built with a different tokenizer than the model's.",
            field="data.path",
            found=f"{differing} of the {len(built_with)} tokens of {source.path} have another id in the model",
            expected="tokens from the model's own tokenizer",
            next_step="Rebuild it with `trainingkit data build TEXT FOLDER --tokenizer MODEL`, or train on the text "
            "directly. To use these ids anyway, set data.preprocessing = 'plain'.",
        )
    return corpus.with_overview(overview_line("format", "token folder, built with the model's tokenizer"))


def _too_little_text_error(data: TaskInput) -> DataError:
    return data.unsuitable_error(
        "language modeling",
        "enough text for both training and validation",
        "Add text, change data.validation_share, or set data.validation_path.",
    )
