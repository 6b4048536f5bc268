"""Causal language modeling: predict every next token of running text."""

from __future__ import annotations

from collections.abc import Sequence

from trainingkit.data.contract import Corpus
from trainingkit.data.dataset_files import cell
from trainingkit.data.rows import Row
from trainingkit.data.text.tables import UnclearColumn
from trainingkit.tasks.chat_template import ChatTemplate, install_template, usable_template
from trainingkit.tasks.control_tokens import adopt_text_template, matching_template
from trainingkit.tasks.encoding import CHARS_PER_TOKEN, text_of, tokenize_prefixes, valid_unicode, without_text
from trainingkit.tasks.overview import with_sample_preview
from trainingkit.tasks.registry import TASKS, Task, TaskInput
from trainingkit.tasks.row_samples import pretokenized_corpus, task_corpus
from trainingkit.tasks.sample_cache import DroppedRow, EncodedRow
from trainingkit.tasks.text_windows import encode_text_column, find_text_columns, window_corpus


@TASKS.register("causal_lm")
class CausalLM(Task):
    """Packs documents into windows. Each window starts with BOS if the tokenizer adds one.

    Rows of preformatted text stay one sample each.
    """

    model_class = "AutoModelForCausalLM"
    architectures = ("ForCausalLM", "LMHeadModel")
    families = ("decoder",)
    settings = ("text_column", "chat_template")

    def prepare(self, data: TaskInput) -> Corpus:
        """Build windows whose labels equal their inputs; the model shifts them by one position."""
        if data.settings.text_column is None:
            data.refuse_preference_pairs("language modeling")
        template, warnings = _find_template(data)
        if data.is_tokenized:
            corpus = pretokenized_corpus(data, "next")
        elif _is_preformatted(data, template):
            corpus = _row_corpus(data, template)
        else:
            corpus = window_corpus(data, data.model.special_affixes[0], ())
        return with_sample_preview(corpus.with_warnings(*warnings), data.model.tokenizer, "next")


def _text_columns(data: TaskInput) -> tuple[str, ...]:
    try:
        return find_text_columns(data)
    except UnclearColumn as error:
        advice = "For prompts with answers, name both columns, with data.text_column and data.target_column."
        details = {"field": error.field, "found": error.found, "expected": error.expected}
        raise type(error)(error.problem, **details, next_step=f"{error.next_step} {advice}") from None


def _first_texts(data: TaskInput) -> list[str]:
    columns = _text_columns(data)
    return [
        next((value for name in columns if isinstance(value := cell(row, name), str)), "") for row in data.files.head
    ]


def _find_template(data: TaskInput) -> tuple[ChatTemplate | None, list[str]]:
    """Detect and install the chat template of preformatted text. Return (the template or None, warnings)."""
    named = data.settings.chat_template
    if (named or "").lower() == "none":
        return None, []
    if data.is_tokenized or data.files.layout != "tables":
        return None, ["data.chat_template has no effect on the task causal_lm."] if named else []
    if named:
        install_template(data.model, data.settings)
    texts = _first_texts(data)
    warning = adopt_text_template(data, texts, add_tokens=True)
    template = matching_template(data.model.tokenizer, texts)
    if named and template is None:
        warning = "data.chat_template has no effect on the task causal_lm, because the text is not in its format."
    return template, [warning] if warning else []


def _is_preformatted(data: TaskInput, applied: ChatTemplate | None = None) -> bool:
    """Return whether most rows are complete samples, such as chats to which a template was already applied.

    They contain a token of the chat template, or are short and have BOS, EOS or the `applied` template. A file of long
    documents that merely have BOS and EOS around them is still cut into windows. The first rows decide for the file.
    """
    tokenizer = data.model.tokenizer
    if data.files.layout != "tables" or not tokenizer.is_fast:
        return False
    template = str(tokenizer.chat_template)
    ends = tuple(filter(None, (tokenizer.bos_token, tokenizer.eos_token)))
    controls = [token for token in tokenizer.get_added_vocab() if token.strip() and token in template]

    def is_sample(text: str) -> bool:
        text = text.strip()
        is_framed = applied is not None or text.startswith(ends) or text.endswith(ends)
        is_chat = any(token in text[1:-1] for token in controls)
        return is_chat or (is_framed and len(text) <= CHARS_PER_TOKEN * data.window_len)

    return 2 * sum(map(is_sample, _first_texts(data))) > len(data.files.head)


def _row_corpus(data: TaskInput, applied: ChatTemplate | None) -> Corpus:
    """Build one sample per row, adding BOS and stop tokens only where they are missing."""
    tokenizer, columns = data.model.tokenizer, _text_columns(data)
    prefix, stops = data.model.special_affixes[0], {tokenizer.eos_token}
    if template := usable_template(tokenizer):
        stops |= {template.end_of_turn, *([applied.end_of_call] if applied else [])}
    end = tokenizer.convert_tokens_to_ids(applied.end_of_turn) if applied else tokenizer.eos_token_id

    def encode_text(row: Row, text: str, ids: list[int]) -> EncodedRow | DroppedRow:
        ids = ids if ids[: len(prefix)] == prefix else prefix + ids
        if tokenizer.eos_token and not text.rstrip().endswith(tuple(stops)):
            ids = [*ids, end]
        if not text or len(ids) < 2:
            return without_text(row, *columns)
        truncated = ids[: data.seq_len]
        return EncodedRow({"input_ids": truncated, "labels": truncated}, ids != truncated)

    def encode(rows: Sequence[Row]) -> list[EncodedRow | DroppedRow]:
        texts = [valid_unicode(text_of(row, *columns)) for row in rows]
        texts = list(map(applied.end_earlier_answers, texts)) if applied else texts
        encodings = tokenize_prefixes(tokenizer, texts, data.seq_len)
        return list(map(encode_text, rows, texts, (each.ids for each in encodings), strict=False))

    splits = encode_text_column(data, encode, columns, "formatted", applied and tokenizer.chat_template)
    corpus = task_corpus(data, splits, "preformatted text", columns)
    return corpus.with_warnings(
        "The text is already formatted, so each row is one sample, with the loss on all of its tokens. To train "
        "on the answers only, provide the rows as messages."
    )
