"""Samples that the user prepared: a Python data source, or the `input_ids_column` of a saved dataset."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass

from trainingkit.data.contract import Corpus, Source
from trainingkit.data.dataset_files import find_dataset_files
from trainingkit.data.padding import Padding, Sample
from trainingkit.data.registry import DataSection
from trainingkit.data.sources.hf import HfData
from trainingkit.tasks.encoding import encode_tables
from trainingkit.tasks.kinds.masked_lm import MaskedLM, mask_corpus
from trainingkit.tasks.overview import Labels, with_sample
from trainingkit.tasks.pretokenized import LAYOUT, TokenRows, token_columns
from trainingkit.tasks.pretrained import Pretrained
from trainingkit.tasks.row_samples import row_corpus

LABELS: dict[str, Labels] = {"encoder": "same", "encoder-decoder": "separate"}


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


def open_user_samples(
    section: DataSection, model: Pretrained | None, *, pretrained: bool, fixed_length: bool
) -> Corpus:
    """Open the samples as they are, adding only the padding and masking that a transformers model needs."""
    labels = LABELS.get(model.family, "next") if model else "next"
    pad_token_id = max(0, getattr(model.config, "pad_token_id", None) or 0) if model else 0
    if isinstance(section, HfData) and section.has_loss_masks():
        corpus = _labeled_rows(section, labels, pad_token_id, fixed_length)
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
        return dataclasses.replace(with_sample(corpus, model.tokenizer, labels), preprocessor=model.tokenizer)
    return corpus


def _labeled_rows(section: HfData, labels: Labels, pad_token_id: int, fixed_length: bool) -> Corpus:
    """Keep one sample per row, because packing the rows would lose their labels and masks."""
    assert section.input_ids_column is not None
    files = find_dataset_files(section.local_path(), section.local_validation_path())
    encode = TokenRows(token_columns(files.head[0], section.input_ids_column), labels, section.seq_len)
    splits = encode_tables(files, section.validation_share, encode, repr(encode))
    corpus = row_corpus(
        files,
        splits,
        LAYOUT,
        encode.columns,
        seq_len=section.seq_len,
        pad_token_id=pad_token_id,
        fixed_length=fixed_length,
    )
    highest = max(
        each.cache.max_value(key) for each in (splits.train, splits.validation) for key in ("input_ids", "labels")
    )
    return corpus.with_info(vocab_size=section.vocab_size or highest + 1)
