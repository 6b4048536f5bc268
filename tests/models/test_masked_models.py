"""Bidirectional models are trained with masked language modeling."""

import pytest
import torch
from transformers import BertConfig, BertForMaskedLM, BertTokenizerFast

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ModelError
from trainingkit.models.kinds.hf import HfSection
from trainingkit.models.masking import IGNORED, MaskInputs, masks_inputs

SMALL = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}


def make_text_info(vocab_size, bytes_per_token=1.0):
    return DataInfo("t", "language", "", "", 9, 9, vocab_size=vocab_size, seq_len=40, bytes_per_token=bytes_per_token)


def apply_mask(mask, module, ids):
    _, changed = mask(module, (), {"input_ids": ids, "labels": ids})
    return changed["input_ids"], changed["labels"]


def test_fifteen_percent_of_tokens_are_masked_as_in_bert():
    mask, module = MaskInputs(mask_id=999, vocab_size=900), torch.nn.Identity()
    ids = torch.arange(200 * 100).reshape(200, 100) % 900
    given, labels = apply_mask(mask, module, ids)
    chosen = labels != IGNORED
    assert chosen.sum(1).tolist() == [15] * 200 and torch.equal(labels[chosen], ids[chosen])
    assert torch.equal(given[~chosen], ids[~chosen]) and given.max() <= 999
    shares = [(given[chosen] == 999).double().mean(), (given[chosen] == ids[chosen]).double().mean()]
    assert abs(shares[0] - 0.8) < 0.03 and abs(shares[1] - 0.1) < 0.03
    assert not torch.equal(apply_mask(mask, module, ids)[1], labels)


def test_evaluation_masks_depend_only_on_the_sample():
    mask, module = MaskInputs(9, 9), torch.nn.Identity().eval()
    ids = torch.randint(9, (6, 40))
    whole = apply_mask(mask, module, ids)
    for row in range(6):
        assert all(
            torch.equal(a[row], b[0]) for a, b in zip(whole, apply_mask(mask, module, ids[row : row + 1]), strict=True)
        )


def test_existing_mask_labels_are_kept():
    ids = torch.arange(10)[None]
    given = {"input_ids": ids, "labels": torch.full_like(ids, IGNORED)}
    assert MaskInputs(9, 9)(torch.nn.Identity(), (), given)[1] is given


@pytest.mark.parametrize("architecture", [None, "BertForMaskedLM"])
def test_bert_folders_are_masked_models(tmp_path, architecture):
    BertForMaskedLM(BertConfig(vocab_size=300, **SMALL)).save_pretrained(tmp_path)
    model = HfSection(path=tmp_path, architecture=architecture).build(make_text_info(256))
    assert type(model) is BertForMaskedLM and masks_inputs(model)
    ids = torch.randint(256, (2, 40))
    seen = []
    model.bert.embeddings.register_forward_pre_hook(lambda m, a, k: seen.append(k["input_ids"]), with_kwargs=True)
    assert model(input_ids=ids, labels=ids).loss.isfinite() and (seen[0] == 256).sum() > 0
    with pytest.raises(ModelError, match="needs a mask token"):
        HfSection(path=tmp_path).build(make_text_info(300))


def test_mask_token_comes_from_the_model_tokenizer(tmp_path):
    BertForMaskedLM(BertConfig(vocab_size=30, **SMALL)).save_pretrained(tmp_path)
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefghijklmnopqrstuvwxy"]
    BertTokenizerFast(vocab={word: i for i, word in enumerate(words)}).save_pretrained(tmp_path)
    model = HfSection(path=tmp_path).build(make_text_info(30, bytes_per_token=4.0))
    assert [hook.mask_id for hook in model._forward_pre_hooks.values()] == [4]
