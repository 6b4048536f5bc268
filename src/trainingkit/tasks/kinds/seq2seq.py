"""Sequence-to-sequence training of encoder-decoder models such as T5 and BART."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from trainingkit.data import chats
from trainingkit.data.chat_rows import ANSWER_NAMES, PROMPT_NAMES, detect_pair
from trainingkit.data.contract import Corpus
from trainingkit.data.fields import UnusedFieldReport, pair_advice
from trainingkit.data.rows import Row
from trainingkit.tasks.encoding import encode_columns, text_of, tokenize_truncated
from trainingkit.tasks.overview import with_sample_preview
from trainingkit.tasks.registry import TASKS, Task, TaskInput
from trainingkit.tasks.row_samples import TokenRows, pretokenized_corpus, task_corpus
from trainingkit.tasks.sample_cache import DroppedRow, EncodedRow

SOURCE_COLUMNS = ("source_text", "input_text", "text", "document", "article", "dialogue", "input", "inputs", "src")
TARGET_COLUMNS = ("target", "targets", "target_text", "tgt", "summary", "highlights", *chats.ANSWER_COLUMNS)


@TASKS.register("seq2seq")
class SequenceToSequence(Task):
    """Feeds a source text to the encoder and computes the loss on a target text."""

    model_class = "AutoModelForSeq2SeqLM"
    architectures = ("ForSeq2SeqLM",)  # Decoders with image inputs also use "ForConditionalGeneration".
    families = ("encoder-decoder",)
    settings = ("text_column", "target_column")

    def prepare(self, data: TaskInput) -> Corpus:
        """Build one sample per row. Source and target are each truncated to `seq_len` tokens."""
        tokenizer = data.model.tokenizer
        if data.is_tokenized and "labels" in TokenRows.for_table(data, "separate").columns:
            return with_sample_preview(pretokenized_corpus(data, "separate"), tokenizer, "separate")
        *sources, target = columns = _columns(data)

        def encode(rows: Sequence[Row]) -> list[EncodedRow | DroppedRow]:
            texts = ["\n\n".join(filter(None, (text_of(row, column) for column in sources))) for row in rows]
            targets = [text_of(row, target) for row in rows]
            inputs = tokenize_truncated(tokenizer, data.seq_len, text=texts)
            outputs = tokenize_truncated(tokenizer, data.seq_len, text_target=targets)
            results: list[EncodedRow | DroppedRow] = []
            for text, answer, encoded, labels in zip(texts, targets, inputs, outputs, strict=True):
                sequences = {"input_ids": encoded.sequences["input_ids"], "labels": labels.sequences["input_ids"]}
                pair = EncodedRow(sequences, encoded.truncated or labels.truncated)
                dropped = DroppedRow("no source or no target", "unusable" if text or answer else "blank")
                results.append(pair if text and answer else dropped)
            return results

        report = UnusedFieldReport(partial(pair_advice, sources, target))
        splits = encode_columns(data, encode, [[column] for column in columns], report, "pairs")
        corpus = task_corpus(data, splits, "source and target", columns)
        return with_sample_preview(corpus, tokenizer, "separate")


def _columns(data: TaskInput) -> tuple[str, ...]:
    """Return the columns that make up the source, followed by the target column."""
    if not data.settings.text_column and not data.settings.target_column:
        layout = chats.detect_format(dict.fromkeys(data.files.columns))
        if layout is not None:
            return layout.body
    # "source" comes last because it often names where a row came from.
    source = data.column("text_column", *SOURCE_COLUMNS, *chats.PROMPT_COLUMNS, "source")
    target = data.column("target_column", *TARGET_COLUMNS)
    if source in (None, "source") or target is None:
        if not data.selectors and (layout := detect_pair(dict.fromkeys(data.files.columns))):
            return layout.body
        source = source or data.files.find_column(*PROMPT_NAMES)
        target = target or data.files.find_column(*ANSWER_NAMES)
    if source is None or target is None:
        raise data.unsuitable_error(
            "an encoder-decoder model",
            "a table with a source and a target column",
            "Use data.kind = 'auto' and name them with data.text_column and data.target_column.",
        )
    return source, target
