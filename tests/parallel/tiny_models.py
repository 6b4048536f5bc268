"""Tiny models of each family, and batches for them; the same on every rank."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

from trainingkit.config.pretrain_images import resnet_config


class Plain(nn.Module):
    """A user-defined model with an embedding, blocks, a head and its own loss."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Linear(6, 8)
        self.blocks = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(4)))
        self.head = nn.Linear(8, 3)

    def forward(self, inputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(self.head(self.blocks(self.embed(inputs))), labels)


def plain() -> nn.Module:
    return Plain()


class Adapted(nn.Module):
    """Adds a trainable rank-2 LoRA adapter to a frozen linear layer."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base.requires_grad_(False)
        self.down = nn.Linear(base.in_features, 2, bias=False)
        self.up = nn.Linear(2, base.out_features, bias=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.base(inputs) + self.up(self.down(inputs))


def adapters() -> nn.Module:
    """Return a `Plain` model in which only the blocks' LoRA adapters are trainable."""
    model: Any = Plain().requires_grad_(False)
    for block in model.blocks:
        block[0] = Adapted(block[0])
    return model


class OneElement(Plain):
    """Has a parameter with one element, which cannot be sharded."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Linear(1, 1, bias=False)

    def forward(self, inputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        scores = self.scale(self.head(self.blocks(self.embed(inputs))).unsqueeze(-1)).squeeze(-1)
        return nn.functional.cross_entropy(scores, labels)


def frozen_start() -> nn.Module:
    """Return a model in which only the head is trainable, so the first pipeline stages have no gradients."""
    model: Any = Plain().requires_grad_(False)
    model.head.requires_grad_(True)
    return model


def llama(**more: Any) -> nn.Module:
    from transformers import LlamaConfig, LlamaForCausalLM

    return LlamaForCausalLM(LlamaConfig(**{**_decoder(), "num_key_value_heads": 2, **more}))


def odd_vocabulary() -> nn.Module:
    return llama(vocab_size=53)


def tied() -> nn.Module:
    return llama(tie_word_embeddings=True)


def five_layers() -> nn.Module:
    return llama(num_hidden_layers=5)


def neox() -> nn.Module:
    from transformers import GPTNeoXConfig, GPTNeoXForCausalLM

    return GPTNeoXForCausalLM(GPTNeoXConfig(**_decoder(), hidden_dropout=0.0, attention_dropout=0.0))


def qwen() -> nn.Module:
    """Return a Qwen model, which normalizes each attention head."""
    from transformers import Qwen3Config, Qwen3ForCausalLM

    return Qwen3ForCausalLM(Qwen3Config(**_decoder(), num_key_value_heads=2, head_dim=4))


def mixtral() -> nn.Module:
    from transformers import MixtralConfig, MixtralForCausalLM

    return MixtralForCausalLM(MixtralConfig(**_decoder(), num_key_value_heads=2, num_local_experts=4))


def gpt2() -> nn.Module:
    """Return GPT-2, which fuses queries, keys and values in a transposed layer. Its vocabulary is odd."""
    from transformers import GPT2Config, GPT2LMHeadModel

    none = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, "bos_token_id": 0, "eos_token_id": 0}
    model = GPT2LMHeadModel(GPT2Config(vocab_size=53, n_positions=32, n_embd=16, n_layer=4, n_head=4, **none))
    for name, parameter in model.named_parameters():
        if name.endswith("bias"):  # With zeros, a bias that is added once per rank would go unnoticed at first.
            nn.init.normal_(parameter, std=0.1)
    return model


def gpt2_adapters() -> nn.Module:
    from peft import LoraConfig, inject_adapter_in_model

    config = LoraConfig(r=2, target_modules=["c_attn", "c_proj", "c_fc"], fan_in_fan_out=True, init_lora_weights=False)
    return inject_adapter_in_model(config, gpt2())


def bert() -> nn.Module:
    from transformers import BertConfig, BertForMaskedLM

    none = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    return BertForMaskedLM(BertConfig(**_decoder(), **none))


def vit() -> nn.Module:
    from transformers import ViTConfig, ViTForImageClassification

    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 4, "num_attention_heads": 2}
    return ViTForImageClassification(ViTConfig(**sizes, image_size=16, patch_size=8, num_labels=5))


def resnet() -> nn.Module:
    from transformers import ResNetConfig, ResNetForImageClassification

    sizes = {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [2, 2], "layer_type": "basic"}
    return ResNetForImageClassification(ResNetConfig(**sizes, num_labels=5))


def default_resnet() -> nn.Module:
    """Return the ResNet that `pretrain` builds for small images. Its width doubles from stage to stage."""
    from transformers import ResNetConfig, ResNetForImageClassification

    config = resnet_config(40_000, SimpleNamespace(image_shape=(3, 32, 32)))
    return ResNetForImageClassification(ResNetConfig(**config, num_labels=5))


def bottleneck_resnet() -> nn.Module:
    """Return a narrow ResNet-50, whose first stage is already wider than its stem."""
    from transformers import ResNetConfig, ResNetForImageClassification

    sizes = {"embedding_size": 8, "hidden_sizes": [16, 32, 48, 64], "depths": [1, 1, 1, 1]}
    return ResNetForImageClassification(ResNetConfig(**sizes, layer_type="bottleneck", num_labels=5))


def swin() -> nn.Module:
    """Return a Swin, whose embedding and stages return tuples, and whose stages merge patches."""
    from transformers import SwinConfig, SwinForImageClassification

    sizes = {"embed_dim": 4, "depths": [2, 1, 1, 1], "num_heads": [1, 2, 2, 2], "window_size": 2, "patch_size": 2}
    return SwinForImageClassification(SwinConfig(**sizes, image_size=32, drop_path_rate=0.0, num_labels=5))


def eight_layers() -> nn.Module:
    from transformers import LlamaConfig, LlamaForCausalLM

    return LlamaForCausalLM(LlamaConfig(**_decoder() | {"num_hidden_layers": 8}, tie_word_embeddings=True))


def _decoder() -> dict[str, Any]:
    """Return the config sizes that the tiny text models share."""
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 4, "num_attention_heads": 4}
    return {"vocab_size": 50, "max_position_embeddings": 32, **sizes}


OWN = ("plain", "one element", "adapters", "frozen start")
IMAGE_SIZES = {"vit": 16, "resnet": 32, "default resnet": 32, "bottleneck resnet": 64, "swin": 32}


def batch(family: str, rows: int) -> dict[str, torch.Tensor]:
    """Return a batch of distinct rows with equal numbers of labels."""
    generator = torch.Generator().manual_seed(7)
    if family in OWN:
        return {
            "inputs": torch.randn(rows, 6, generator=generator),
            "labels": torch.randint(0, 3, (rows,), generator=generator),
        }
    if family in IMAGE_SIZES:
        size = IMAGE_SIZES[family]
        return {
            "pixel_values": torch.randn(rows, 3, size, size, generator=generator),
            "labels": torch.randint(0, 5, (rows,), generator=generator),
        }
    tokens = torch.randint(0, 50, (rows, 8), generator=generator)
    return {"input_ids": tokens, "labels": tokens.clone()}


MODELS: dict[str, Callable[[], nn.Module]] = {
    "plain": plain,
    "one element": OneElement,
    "adapters": adapters,
    "frozen start": frozen_start,
    "odd vocabulary": odd_vocabulary,
    "llama": llama,
    "tied": tied,
    "five layers": five_layers,
    "neox": neox,
    "qwen": qwen,
    "mixtral": mixtral,
    "gpt2": gpt2,
    "gpt2 adapters": gpt2_adapters,
    "bert": bert,
    "vit": vit,
    "resnet": resnet,
    "default resnet": default_resnet,
    "bottleneck resnet": bottleneck_resnet,
    "swin": swin,
    "eight layers": eight_layers,
}
