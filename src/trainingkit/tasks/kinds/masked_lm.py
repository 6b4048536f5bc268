"""Masked language modeling (Devlin et al., "BERT", 2019): predict a random 15% of the tokens."""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np

from trainingkit.core.errors import DataError
from trainingkit.data.contract import IGNORED, Corpus, Padding, Sample, Source
from trainingkit.data.mixture import Mixture
from trainingkit.data.text.tokenizer import KNOWN_MASKS, MASK
from trainingkit.tasks.overview import with_sample_preview
from trainingkit.tasks.pretrained import special_affixes
from trainingkit.tasks.registry import TASKS, Task, TaskInput
from trainingkit.tasks.row_samples import pretokenized_corpus
from trainingkit.tasks.text_windows import window_corpus


@TASKS.register("masked_lm")
class MaskedLM(Task):
    """Packs documents into windows between the model's special tokens, such as [CLS] and [SEP], and masks them."""

    model_class = "AutoModelForMaskedLM"
    architectures = ("ForMaskedLM",)
    families = ("encoder",)

    def prepare(self, data: TaskInput) -> Corpus:
        """Build masked windows."""
        tokenizer = data.model.tokenizer
        if tokenizer.mask_token_id is None:
            raise DataError(
                "Masked language modeling requires a tokenizer with a mask token.",
                field="data.tokenizer",
                found=str(data.model.tokenizer_folder),
                next_step="Set mask_token in its tokenizer_config.json, or set data.preprocessing = 'plain'.",
            )
        affixes = data.model.special_affixes
        corpus = pretokenized_corpus(data, "same") if data.is_tokenized else window_corpus(data, *affixes)
        return with_sample_preview(mask_corpus(corpus, tokenizer), tokenizer, "same")


def add_missing_tokens(tokenizer: Any) -> None:
    """Give a tokenizer for pretraining the special tokens of an encoder. The vocabulary grows by at most one."""
    from tokenizers import AddedToken, processors
    from transformers import PreTrainedTokenizerFast

    if tokenizer.mask_token is None:
        known = next((name for name in KNOWN_MASKS if name in tokenizer.get_vocab()), MASK)
        # A masked token includes the space before its word, so a prompt's mask must absorb that space too.
        tokenizer.add_special_tokens({"mask_token": AddedToken(known, lstrip=True, special=True)})
    if tokenizer.pad_token is None:
        tokenizer.pad_token = tokenizer.eos_token
    # A classifier reads the first position, which must not hold text. Other classes rebuild their template on loading.
    if not any(special_affixes(tokenizer)) and type(tokenizer) is PreTrainedTokenizerFast:
        end = tokenizer.eos_token
        tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(
            single=[end, "$A", end], pair=[end, "$A", end, "$B", end], special_tokens=[(end, tokenizer.eos_token_id)]
        )


def mask_corpus(corpus: Corpus, tokenizer: Any) -> Corpus:
    """Mask the samples of both splits. Bits per byte are undefined for this loss."""
    train = corpus.train
    if isinstance(train, Mixture):
        train = MaskedMixture(train, tokenizer, corpus.info.seq_len or 0)
    else:
        train = MaskedSamples(train, tokenizer)
    validation = MaskedSamples(corpus.validation, tokenizer)
    return dataclasses.replace(corpus, train=train, validation=validation).with_info(bytes_per_token=None)


class MaskedSamples:
    """Masks the samples of a source with transformers' collator. Special tokens and padding are never masked.

    The mask depends only on the sample's index and the epoch, so it is the same for any batch size and number of
    ranks, and after a resume. Samples whose labels differ from their inputs are already masked and pass through.
    """

    def __init__(self, source: Source, tokenizer: Any) -> None:
        from transformers import DataCollatorForLanguageModeling

        self.padding: Padding = getattr(source, "padding", Padding())
        self.sample_size = getattr(source, "sample_size", None)
        self._source = source
        self._special_ids = np.concatenate([tokenizer.all_special_ids, *special_affixes(tokenizer)])
        self._collator: Any = DataCollatorForLanguageModeling(tokenizer, return_tensors="np")

    def __len__(self) -> int:
        return len(self._source)

    def sample(self, index: int) -> Sample:
        """Return a sample with its first epoch's mask, which is also the one that evaluation uses."""
        return self.sample_in_epoch(index, 0)

    def sample_in_epoch(self, index: int, epoch: int) -> Sample:
        """Return a sample with a new mask in each epoch."""
        sample = self._unmasked(index)
        ids = sample["input_ids"].astype(np.int64)
        protected = np.isin(ids, self._special_ids) | (sample.get("attention_mask", 1) == 0)
        labels = sample.get("labels", ids)
        if labels.shape != ids.shape or ((labels != ids) & ((labels != IGNORED) | ~protected)).any():
            return sample
        collator = dataclasses.replace(self._collator)  # Loader threads must not share a generator.
        collator.generator = np.random.default_rng([epoch, index])
        while True:  # A short sample may draw no target at all, which would make its loss NaN.
            inputs, targets = collator.numpy_mask_tokens(ids[None].copy(), special_tokens_mask=protected[None])
            if protected.all() or (targets != IGNORED).any():
                return {**sample, "input_ids": inputs[0], "labels": targets[0]}

    def _unmasked(self, index: int) -> Sample:
        return {name: np.asarray(values) for name, values in self._source.sample(index).items()}


class MaskedMixture(MaskedSamples):
    """Masks a mixture, which keeps its order. A streamed window's padding also needs an attention mask here."""

    def __init__(self, source: Mixture, tokenizer: Any, seq_len: int) -> None:
        super().__init__(source, tokenizer)
        self.sample_order = source.sample_order
        self.excerpt = None
        if source.excerpt is not None:
            lengths = {"input_ids": seq_len, "labels": seq_len}
            self.padding = Padding(tokenizer.pad_token_id, add_mask=True, lengths=lengths)
            self.excerpt = MaskedSamples(source.excerpt, tokenizer)
            self.excerpt.padding = self.padding

    def _unmasked(self, index: int) -> Sample:
        sample = self._source.sample(index)
        length = max(1, np.count_nonzero(sample["labels"] != IGNORED))
        return {name: values[:length] for name, values in sample.items()}
