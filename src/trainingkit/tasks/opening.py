"""Open a recipe's data for its model.

The data go through a task if the model has a tokenizer or image processor, and otherwise through the data source's
plain preprocessing. Samples that the user prepared, in a Python data source or in the `input_ids_column` of a saved
dataset, are only padded and masked.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core import hub
from trainingkit.core.errors import ConfigError, ModelError
from trainingkit.data.contract import Corpus, Padding, Sample, Source
from trainingkit.data.dataset_files import DatasetFiles, find_dataset_files
from trainingkit.data.registry import PLAIN_WINDOW_LEN, DataSection
from trainingkit.data.remote import listing_once
from trainingkit.data.sources.auto import AutoData
from trainingkit.data.sources.corpus import CorpusData
from trainingkit.data.sources.hf import HfData
from trainingkit.data.sources.images import ImagesData
from trainingkit.data.sources.stdlib import StdlibData
from trainingkit.data.sources.text import TextData
from trainingkit.data.sources.tokens import TokensData
from trainingkit.data.text.framing import Framing
from trainingkit.data.text.tokenizer import find_separator, load_tokenizer
from trainingkit.models import ModelSection
from trainingkit.tasks.control_tokens import describe_control_tokens
from trainingkit.tasks.encoding import encode_tables
from trainingkit.tasks.ignored_labels import ignored_label_warnings
from trainingkit.tasks.kinds.image_classification import with_plain_processor
from trainingkit.tasks.kinds.masked_lm import MaskedLM, add_missing_tokens, mask_corpus
from trainingkit.tasks.overview import Labels, name_list, overview_detail, overview_line, with_sample_preview
from trainingkit.tasks.pretrained import MAX_SEQ_LEN, Pretrained, special_affixes
from trainingkit.tasks.registry import COLUMN_SETTINGS, TASKS, TaskInput, choose_task
from trainingkit.tasks.row_samples import TOKEN_LAYOUT, TokenRows, row_corpus, token_columns

LABELS_BY_FAMILY: dict[str, Labels] = {"encoder": "same", "encoder-decoder": "separate"}

TASK_SETTINGS = (*COLUMN_SETTINGS, "chat_template", "chat_template_kwargs")
MAX_ROW_CHARS = 1 << 24
"""The most text in one row, about four million tokens. Tokenizers need about 100 bytes of memory per character."""
PLAIN_TASKS = {"language": "causal_lm", "images": "image_classification"}
BYTE_MODEL_VOCAB = 512
"""A model with a larger vocabulary than this was not pretrained on bytes."""


def open_corpus(section: DataSection, model_section: ModelSection, *, fixed_length: bool = False) -> Corpus:
    """Open the data, using the model's tokenizer or image processor if it has one.

    Args:
        section: The recipe's [data] table.
        model_section: The recipe's [model] table.
        fixed_length: Pad every batch to the longest sample of the dataset.

    Raises:
        DataError, ModelError, ConfigError: If the data cannot be read or do not suit the model.
    """
    if not isinstance(section, CorpusData):  # A corpus is streamed if it is large.
        section = section.fetched()
    if section.preprocessing == "plain" or (isinstance(section, TextData) and section.raw):
        corpus = _open_without_preprocessor(section)
        has_config = corpus.info.task == "images" and model_section.pretrained_folder() is not None
        return with_plain_processor(corpus) if has_config else corpus
    model = _find_pretrained(section, model_section)
    if isinstance(section, CorpusData):
        return _open_pretraining_corpus(section, model, pretrained=model_section.is_pretrained())
    from_scratch = getattr(model_section, "from_scratch", False)
    has_text_or_images = isinstance(section, (AutoData, TextData, StdlibData, TokensData, ImagesData, HfData))
    if not has_text_or_images or getattr(section, "input_ids_column", None):
        return _open_user_samples(section, model, pretrained=not from_scratch, fixed_length=fixed_length)
    if model is None:
        return _open_without_preprocessor(section)
    return _open_for_model(section, model, from_scratch=from_scratch, fixed_length=fixed_length)


def _open_for_model(section: DataSection, model: Pretrained, *, from_scratch: bool, fixed_length: bool) -> Corpus:
    if isinstance(section, AutoData):
        needs_tokenizer = model.family != "vision" and model.vocab_size > BYTE_MODEL_VOCAB and not from_scratch
        if model.has_preprocessor or section.tokenizer or (needs_tokenizer and section.files().layout != "tokens"):
            return _prepare_task_corpus(_task_input(section, model, fixed_length))
    elif model.has_preprocessor and not from_scratch:
        corpus = _prepare_task_corpus(_task_input(section, model, fixed_length))
        advised = [key for key in COLUMN_SETTINGS[1:] if any(f"data.{key} =" in each for each in corpus.info.warnings)]
        return corpus.with_warnings(*(f"data.{key} also needs data.kind = 'auto'." for key in advised))
    corpus = with_plain_processor(_open_without_preprocessor(section))
    return _check_plain_text(corpus, model, from_scratch=from_scratch)


@listing_once()
def _open_pretraining_corpus(section: CorpusData, model: Pretrained | None, *, pretrained: bool) -> Corpus:
    """Open a pretraining corpus and attach its tokenizer, which the run saves for `export` and `chat`."""
    if model is not None and model.family not in ("decoder", "encoder"):
        raise ConfigError(
            "Pretraining on text requires a causal or masked language model.",
            field="model",
            found=f"{'pretrained ' * pretrained}{model.config.model_type} ({model.family})",
            next_step="Use --size, or the configuration of a model such as GPT-2 or BERT. "
            "For another task, use the finetune recipe without data.kind = 'corpus'.",
        )
    if model is not None and pretrained and section.tokenizer is None:
        raise ConfigError(
            "A pretrained model needs its own tokenizer, but the corpus names none.",
            field="data.tokenizer",
            next_step="Add --tokenizer with the model's name or folder.",
        )
    path = section.tokenizer_path()
    if path.is_dir() and (path / "tokenizer_config.json").is_file():
        tokenizer = Pretrained(path, path).tokenizer
    else:
        from transformers import PreTrainedTokenizerFast

        tokenizer = PreTrainedTokenizerFast(tokenizer_object=load_tokenizer(path))
    if not pretrained:
        tokenizer.chat_template = None  # The new model never sees a named tokenizer's template.
    if tokenizer.eos_token is None:
        tokenizer.eos_token = find_separator(load_tokenizer(path), path, None)[0]
    if model is not None and model.family == "encoder":
        add_missing_tokens(tokenizer)
        prefix, suffix = special_affixes(tokenizer)
        corpus = section.open_framed(Framing(tuple(prefix), tuple(suffix)))
        # Like RoBERTa, an encoder sees the whole of each window.
        corpus = mask_corpus(corpus, tokenizer).with_info(document_end_id=None)
        corpus = corpus.with_info(objective="masked_lm", model_class=MaskedLM.model_class, vocab_size=len(tokenizer))
    else:
        # Documents of text start with the BOS token of a prompt. Those of a token folder lack it, so its windows do.
        corpus = section.open_framed(Framing(tuple(special_affixes(tokenizer)[0])), only_token_folders=True)
        corpus = corpus.with_info(objective="causal_lm", model_class="AutoModelForCausalLM", is_chat=False)
    return dataclasses.replace(corpus, preprocessor=tokenizer)


def _find_pretrained(section: DataSection, model_section: ModelSection) -> Pretrained | None:
    folder = model_section.pretrained_folder()
    if folder is None:
        return None
    tokenizer = folder
    if isinstance(section, AutoData) and section.tokenizer:
        tokenizer = hub.resolve(section.tokenizer, field="data.tokenizer", revision=section.tokenizer_revision).path
    return Pretrained(folder, tokenizer, getattr(model_section, "architecture", None))


def _open_without_preprocessor(section: DataSection) -> Corpus:
    corpus = section.open()
    task = section.task if isinstance(section, AutoData) else "auto"
    if task.lower() != "auto" and TASKS.get(task, field="data.task") is not TASKS.get(PLAIN_TASKS[corpus.info.task]):
        raise ConfigError(
            "This task requires a transformers model with a tokenizer or image processor.",
            field="data.task",
            found=repr(task),
            next_step="Name one with --model and keep data.preprocessing = 'model', or remove data.task.",
        )
    return corpus


def _check_plain_text(corpus: Corpus, model: Pretrained, *, from_scratch: bool) -> Corpus:
    """Refuse bytes for weights that were pretrained on other tokens, and warn if the objective suits no such model."""
    if corpus.info.task != "language" or model.family == "vision":
        return corpus
    if not from_scratch and corpus.info.bytes_per_token == 1.0 and model.vocab_size > BYTE_MODEL_VOCAB:
        raise ModelError(
            "The pretrained model has no tokenizer.",
            field="model.path",
            found=str(model.folder),
            expected="the tokenizer that its weights were trained with",
            next_step="Copy its files into that folder. To use bytes as token ids, set data.preprocessing = 'plain'.",
        )
    if model.family == "encoder-decoder":
        return corpus.with_warnings(
            "An encoder-decoder model only learns to copy running text. See seq2seq in docs/reference/data.md."
        )
    return corpus


def _task_input(section: DataSection, model: Pretrained, fixed_length: bool) -> TaskInput:
    """Build a task's input, converting the settings of any built-in data source to those of `kind = "auto"`."""
    if isinstance(section, AutoData):
        files = section.files()
        return TaskInput(section, section.plain_section(files), files, model, fixed_length)
    values = section.model_dump(include=set(AutoData.model_fields))
    if values.get("label_column") == HfData.model_fields["label_column"].default:
        del values["label_column"]
    settings = AutoData(**{"path": "stdlib", **values})
    if isinstance(section, (TextData, HfData)):
        files = settings.files()
    elif isinstance(section, TokensData):
        files = DatasetFiles(settings.path, "tokens")
    else:
        files = DatasetFiles(settings.path, "images" if isinstance(section, ImagesData) else "text")
    if settings.text_column and model.family == "encoder" and not (model.architecture or settings.label_column):
        # In these sources, naming only a text column means language modeling, even beside a label column.
        settings = settings.model_copy(update={"task": "masked_lm"})
    return TaskInput(settings, section, files, model, fixed_length, default_window_len=PLAIN_WINDOW_LEN)


def _prepare_task_corpus(data: TaskInput) -> Corpus:
    model, settings = data.model, data.settings
    limits = {"max_rows": settings.max_rows, "max_row_chars": MAX_ROW_CHARS}
    data = dataclasses.replace(data, files=dataclasses.replace(data.files, **limits))
    if data.files.layout == "tables":
        data.check_selectors()
        data = data.with_selected_columns()
    warnings = []
    if (settings.added_tokens or settings.special_tokens) and model.family == "vision":
        warnings.append("data.added_tokens and data.special_tokens have no effect on an image model.")
    elif settings.added_tokens or settings.special_tokens:
        model.add_tokens(settings.added_tokens or (), settings.special_tokens)
    name = choose_task(data)
    task = TASKS.get(name)()
    corpus = task.prepare(data)
    if name in ("sft", "causal_lm"):
        corpus = describe_control_tokens(data, corpus)
    if corpus.info.task == "language":
        listed = model.tokenizer.convert_tokens_to_ids(list(settings.added_tokens or ()))
        corpus = dataclasses.replace(corpus, preprocessor=model.tokenizer).with_info(
            vocab_size=min(len(model.tokenizer), model.vocab_size),
            pad_token_id=model.pad_token_id,
            tokenizer_sha256=model.tokenizer_sha256(),
            added_token_ids=tuple(model.added_token_ids),
            listed_token_ids=tuple(sorted(set(listed) - {None, *model.added_token_ids})),
        )
        if added := model.tokenizer.convert_ids_to_tokens(model.added_token_ids):
            corpus = corpus.with_overview(overview_line("added", f"{name_list(added)}; their embeddings are trained"))
    if settings.max_rows and (data.files.layout != "tables" or corpus.info.task != "language"):
        warnings.append("data.max_rows has no effect, because it applies only to tables of text.")
    elif settings.max_rows:
        corpus = corpus.with_overview(
            overview_line("limit", f"at most the first {settings.max_rows} rows (data.max_rows)")
        )
    if data.settings.revision:
        corpus = corpus.with_info(name=str(Path(data.settings.path, data.settings.subset or "")))
    unused = [key for key in TASK_SETTINGS if getattr(data.settings, key) and key not in task.settings]
    warnings += [f"data.{key} has no effect on the task {name}." for key in unused]
    if set(task.settings) - {"chat_template"} == {"text_column"}:
        warnings += ignored_label_warnings(data)
    overview = (overview_detail("task", f"{name} ({model.architecture or task.model_class})"), *corpus.info.overview)
    return corpus.with_info(objective=name, model_class=task.model_class, overview=overview).with_warnings(*warnings)


@dataclass(frozen=True, eq=False)
class PaddedSource:
    """The user's source, together with the padding that the model needs."""

    source: Source
    padding: Padding

    def __len__(self) -> int:
        return len(self.source)

    def sample(self, index: int) -> Sample:
        """Return the sample unchanged."""
        return self.source.sample(index)

    @property
    def sample_size(self) -> object:
        """The wrapped source's `sample_size` method, or None if it has none."""
        return getattr(self.source, "sample_size", None)


def _open_user_samples(
    section: DataSection, model: Pretrained | None, *, pretrained: bool, fixed_length: bool
) -> Corpus:
    """Open the samples as they are, adding only the padding and masking that a transformers model needs."""
    labels = LABELS_BY_FAMILY.get(model.family, "next") if model else "next"
    pad_token_id = max(0, getattr(model.config, "pad_token_id", None) or 0) if model else 0
    if isinstance(section, HfData) and section.has_loss_masks():
        corpus = _labeled_rows(section, model, labels, pad_token_id, fixed_length)
        if labels == "separate":
            corpus = corpus.with_info(objective="seq2seq", model_class="AutoModelForSeq2SeqLM")
    else:
        corpus = section.open()
        if model is not None and corpus.info.task == "language" and not hasattr(corpus.train, "padding"):
            padding = Padding(pad_token_id, add_mask=True)
            train, validation = PaddedSource(corpus.train, padding), PaddedSource(corpus.validation, padding)
            corpus = dataclasses.replace(corpus, train=train, validation=validation)
    if model is None or not pretrained or not model.has_tokenizer or corpus.info.task != "language":
        return corpus
    is_masked_lm = labels == "same" and (model.architecture or MaskedLM.model_class).endswith(MaskedLM.architectures)
    if is_masked_lm and corpus.info.classes is None and model.tokenizer.mask_token_id is not None:
        corpus = mask_corpus(corpus, model.tokenizer).with_info(objective="masked_lm", model_class=MaskedLM.model_class)
    if isinstance(section, HfData):
        return dataclasses.replace(with_sample_preview(corpus, model.tokenizer, labels), preprocessor=model.tokenizer)
    return corpus


def _labeled_rows(
    section: HfData, model: Pretrained | None, labels: Labels, pad_token_id: int, fixed_length: bool
) -> Corpus:
    """Keep one sample per row, because packing the rows would lose their labels and masks."""
    assert section.input_ids_column is not None
    files = find_dataset_files(
        section.local_path(),
        section.local_validation_path(),
        encoding=section.encoding,
        skip_unusable=section.skip_unusable,
    )
    seq_len = section.seq_len or (model.default_seq_len if model else MAX_SEQ_LEN)
    encode = TokenRows(token_columns(files.head[0], section.input_ids_column), labels, seq_len)
    splits = encode_tables(files, section.validation_share, encode, repr(encode))
    corpus = row_corpus(
        files,
        splits,
        TOKEN_LAYOUT,
        encode.columns,
        seq_len=seq_len,
        context=model.context_length if model else None,
        pad_token_id=pad_token_id,
        fixed_length=fixed_length,
    )
    highest = max(
        each.cache.max_value(key) for each in (splits.train, splits.validation) for key in ("input_ids", "labels")
    )
    return corpus.with_info(vocab_size=section.vocab_size or highest + 1)
