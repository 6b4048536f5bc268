"""Tiny stand-ins for pretrained models: complete folders with weights and a tokenizer, built without the Hub."""

import json
from pathlib import Path

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors

CHATML = (
    "{% for m in messages %}{{ '<|im_start|>' + m['role'] + '\n' + m['content'] + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
WORDS = ("user", "assistant", "Where", "It", "Ġis", "Ġparcel", "Ġon", "Ġshelf", "Ġvery", "Ġlate", "ĊĊ")
SIZES = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4}
WIDE_INIT = {"initializer_range": 0.2}
"""With the default of 0.02 every token has nearly the same loss, which would hide a wrong loss mask."""


def tiny_tokenizer(special: list[str], single: str | None = None, pair: str | None = None, **named):
    """Build a byte-level BPE tokenizer. `single` and `pair` are the templates that add special tokens."""
    merges = list(dict.fromkeys((word[:end], word[end]) for word in WORDS for end in range(1, len(word))))
    tokens = [*special, *sorted(pre_tokenizers.ByteLevel.alphabet()), *(left + right for left, right in merges)]
    backend = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, merges))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens(special)
    if single is not None:
        ids = [(token, number) for number, token in enumerate(special)]
        backend.post_processor = processors.TemplateProcessing(single=single, pair=pair, special_tokens=ids)
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **named)


def _save(folder: Path, model_class, config, preprocessor, dtype=torch.float32) -> Path:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model_class(config).to(dtype).save_pretrained(folder)
    preprocessor.save_pretrained(folder)
    return Path(folder)


def tiny_chat_model(
    folder: Path, *, chat_template: str | None = CHATML, dtype=torch.float32, model_class=None, **config
) -> Path:
    """Save a Llama with a BOS token, a chat template and no pad token.

    `model_class` selects another decoder, and `config` overrides its configuration.
    """
    model_class = model_class or transformers.LlamaForCausalLM
    special = ["<s>", "<|im_start|>", "<|im_end|>"]
    tokenizer = tiny_tokenizer(special, "<s> $A", bos_token="<s>", eos_token="<|im_end|>", chat_template=chat_template)
    tokens = {"vocab_size": len(tokenizer), "bos_token_id": 0, "eos_token_id": 2, "max_position_embeddings": 256}
    settings = model_class.config_class(**(SIZES | WIDE_INIT | tokens | config))
    return _save(folder, model_class, settings, tokenizer, dtype)


def reserved_token_model(folder: Path, *, chat_template: str = CHATML) -> Path:
    """Save a base model that stops at `</s>`. `<|im_end|>`, `<call>`, `</call>` and `<spareN>` have equal rows."""
    special = ["</s>", "<|im_start|>", "<|im_end|>", "<call>", "</call>", *(f"<spare{n}>" for n in range(8))]
    tokenizer = tiny_tokenizer(special, eos_token="</s>", chat_template=chat_template)

    def build(config):
        model = transformers.LlamaForCausalLM(config)
        for layer in (model.model.embed_tokens, model.lm_head):
            layer.weight.data[3 : len(special)] = layer.weight.data[2]
        return model

    tokens = {"vocab_size": len(tokenizer), "bos_token_id": None, "eos_token_id": 0}
    return _save(folder, build, transformers.LlamaConfig(**SIZES | WIDE_INIT | tokens), tokenizer)


def tiny_encoder(folder: Path, *, dtype=torch.float32, **overrides) -> Path:
    """Save a BERT masked language model without dropout."""
    named = {"pad_token": "[PAD]", "cls_token": "[CLS]", "sep_token": "[SEP]", "mask_token": "[MASK]"}
    tokenizer = tiny_tokenizer(list(named.values()), "[CLS] $A [SEP]", "[CLS] $A [SEP] $B:1 [SEP]:1", **named)
    more = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "max_position_embeddings": 64}
    config = transformers.BertConfig(vocab_size=len(tokenizer), **(SIZES | WIDE_INIT | more | overrides))
    return _save(folder, transformers.BertForMaskedLM, config, tokenizer, dtype)


def tiny_seq2seq_model(folder: Path) -> Path:
    """Save a T5 without dropout."""
    tokenizer = tiny_tokenizer(["<pad>", "</s>"], "$A </s>", pad_token="<pad>", eos_token="</s>")
    sizes = {"d_model": 32, "d_kv": 8, "d_ff": 48, "num_layers": 1, "num_heads": 4}
    config = transformers.T5Config(vocab_size=len(tokenizer), decoder_start_token_id=0, dropout_rate=0.0, **sizes)
    return _save(folder, transformers.T5ForConditionalGeneration, config, tokenizer)


def tiny_image_model(folder: Path, *, dtype=torch.float32, **overrides) -> Path:
    """Save a ViT for five classes of 16 x 16 images, with an image processor that has ImageNet's statistics."""
    statistics = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}
    kind = getattr(transformers, "ViTImageProcessorPil", None) or transformers.ViTImageProcessor
    processor = kind(size={"height": 16, "width": 16}, **statistics)
    config = transformers.ViTConfig(image_size=16, patch_size=8, num_labels=5, **(SIZES | WIDE_INIT | overrides))
    return _save(folder, transformers.ViTForImageClassification, config, processor, dtype)


def chat(number: int) -> list[dict[str, str]]:
    """Return a short conversation. Lengths vary, and every third one has two answers."""
    texts = [f"Where is parcel {number}?", f"It is on shelf {number % 7}."]
    if number % 3 == 0:
        texts += ["Is it late?", "It is" + " very" * (number % 4) + " late."]
    return [{"role": ("user", "assistant")[turn % 2], "content": text} for turn, text in enumerate(texts)]


def write_rows(path: Path, rows) -> Path:
    """Write rows as JSON Lines."""
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def write_chats(path: Path, count: int = 24) -> Path:
    """Write conversations in the `messages` format, with an `id` column that must not be trained on."""
    return write_rows(path, ({"id": f"conv_{number:04}", "messages": chat(number)} for number in range(count)))
