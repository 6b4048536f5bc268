"""The dimensions of transformers and ResNets, with analytical parameter and FLOP counts.

Transformers cover decoders (multi-head, grouped-query or latent attention; GELU or gated MLPs; experts), encoders with
a masked-LM head, and vision transformers. Only matmul FLOPs count, at two per multiply-add (Narayanan et al. 2021).
ResNets follow He et al. 2016 with the strides of v1.5, and their convolutions are modeled as matmuls.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

Family = Literal["decoder", "encoder", "vit"]

STAGE_WIDTHS = (64, 128, 256, 512)
DEPTHS = {50: (3, 4, 6, 3), 101: (3, 4, 23, 3), 152: (3, 8, 36, 3)}
EXPANSION = 4


@dataclass(frozen=True)
class Transformer:
    """The dimensions of a transformer, in elements.

    Args:
        ffn: Inner width of the MLP, or of one expert.
        vocab: Vocabulary size, or the number of classes of a vision transformer.
        seq: The model's default sequence length.
        gated: The MLP has three matrices (SwiGLU) instead of two.
        tied: The output head shares the embedding's weights.
        positions: Number of learned position embeddings, or 0.
        experts, experts_per_token: Total and active experts per layer; 0 for a dense MLP.
        expert_islands: Maximum number of hosts that one token is routed to; 0 for no limit.
        shared_ffn: Width of the shared expert.
        dense_layers, dense_ffn: Number and MLP width of the dense layers in a mixture of experts.
        dense_first: The dense layers come first instead of being interleaved.
        q_rank, kv_rank, rope_dim: Latent attention sizes (DeepSeek-V2); 0 if not used.
        classes: Outputs of a classification head that replaces the LM head; 0 for no head.
        layer_other, expert_other: Extra parameters per layer and per expert layer, such as QK norms and biases.
        other_params: Parameters outside the layers, such as token types, the pooler and the head's dense layer.
        patch_values: Elements per image patch; 0 for text models.
        model_type: The architecture's name in transformers, if known.
    """

    name: str
    family: Family
    layers: int
    hidden: int
    ffn: int
    heads: int
    kv_heads: int
    vocab: int
    seq: int
    head_dim: int = 0
    gated: bool = False
    tied: bool = False
    bias: bool = False
    qkv_bias: bool = False
    rms: bool = False
    positions: int = 0
    final_norm: bool = True
    experts: int = 0
    experts_per_token: int = 0
    expert_islands: int = 0
    shared_ffn: int = 0
    dense_layers: int = 0
    dense_ffn: int = 0
    dense_first: bool = True
    q_rank: int = 0
    kv_rank: int = 0
    rope_dim: int = 0
    classes: int | None = None
    layer_other: int = 0
    expert_other: int = 0
    other_params: int = 0
    patch_values: int = 0
    dropout: bool = False
    model_type: str = field(default="", compare=False)

    @property
    def padded_vocab(self) -> int:
        """The head's output size, rounded up to a multiple of 128 as frameworks do."""
        return -(-self.outputs // 128) * 128

    @property
    def outputs(self) -> int:
        """The number of logits per token."""
        return self.vocab if self.classes is None else self.classes

    @property
    def head_size(self) -> int:
        """Width of one head."""
        return self.head_dim or self.hidden // self.heads

    @property
    def causal(self) -> bool:
        """Whether attention is causal."""
        return self.family == "decoder"

    @property
    def attention_params(self) -> int:
        """Parameters of one layer's attention."""
        h, q_width, kv_width = self.hidden, self.heads * self.head_size, self.kv_heads * self.head_size
        if self.kv_rank:
            return self._latent_params()
        bias_in = (q_width + 2 * kv_width) if self.bias or self.qkv_bias else 0
        return h * (q_width + 2 * kv_width) + q_width * h + bias_in + (h if self.bias else 0)

    def _latent_params(self) -> int:
        h, heads, size = self.hidden, self.heads, self.head_size
        q_width = heads * (size + self.rope_dim)
        queries = h * self.q_rank + self.q_rank * q_width + self.q_rank if self.q_rank else h * q_width
        keys = h * (self.kv_rank + self.rope_dim) + self.kv_rank * heads * 2 * size + self.kv_rank
        return queries + keys + heads * size * h

    def mlp_params(self, ffn: int) -> int:
        """Return the parameter count of a dense MLP or expert of width `ffn`."""
        matrices = (3 if self.gated else 2) * self.hidden * ffn
        return matrices + ((ffn + self.hidden) if self.bias else 0)

    @property
    def norm_params(self) -> int:
        """Parameters of one normalization."""
        return self.hidden * (1 if self.rms else 2)

    def layer_params(self, *, active: bool = False) -> int:
        """Return the parameter count of one layer. With `active`, count only the experts one token uses."""
        core = self.attention_params + 2 * self.norm_params + self.layer_other
        if not self.experts:
            return core + self.mlp_params(self.ffn)
        used = self.experts_per_token if active else self.experts
        shared = self.mlp_params(self.shared_ffn) if self.shared_ffn else 0
        return core + used * self.mlp_params(self.ffn) + shared + self.hidden * self.experts + self.expert_other

    @property
    def dense_layer_params(self) -> int:
        """Parameters of one of the layers without experts."""
        return self.attention_params + 2 * self.norm_params + self.layer_other + self.mlp_params(self.dense_ffn)

    @property
    def embedding_params(self) -> int:
        """Parameters before the first layer."""
        rows = self.patch_values * self.hidden + self.hidden if self.patch_values else self.vocab * self.hidden
        return rows + self.positions * self.hidden

    @property
    def head_params(self) -> int:
        """Parameters after the last layer, excluding tied embeddings."""
        last = self.norm_params if self.final_norm else 0
        own = 0 if self.tied or self.classes is not None else self.vocab * self.hidden
        return last + own + (self.vocab if self.patch_values else 0)

    def params(self, *, active: bool = False) -> int:
        """Return the total parameter count. With `active`, count only the experts one token uses."""
        inner = (self.layers - self.dense_layers) * self.layer_params(active=active)
        dense = self.dense_layers * self.dense_layer_params if self.dense_layers else 0
        return inner + dense + self.embedding_params + self.head_params + self.other_params

    def forward_flops(self, tokens: int, seq: int) -> float:
        """Return the forward FLOPs for `tokens` tokens at length `seq`, with no discount for causal masking."""
        matrices = (self.layers - self.dense_layers) * self._layer_matrix_params()
        matrices += self.dense_layers * self._layer_matrix_params(dense=True)
        attention = 2 * self.layers * seq * self.heads * self.head_size
        return 2.0 * tokens * (matrices + attention) + self.head_flops(tokens)

    def head_flops(self, tokens: int) -> float:
        """Return the forward FLOPs of the output head."""
        return 0.0 if self.patch_values else 2.0 * tokens * self.outputs * self.hidden

    def layer_flops(self, tokens: int, seq: int, *, dense: bool = False) -> float:
        """Return the forward FLOPs of one layer. `dense` selects a dense layer of a mixture of experts."""
        return 2.0 * tokens * (self._layer_matrix_params(dense=dense) + 2 * seq * self.heads * self.head_size)

    def _layer_matrix_params(self, *, dense: bool = False) -> int:
        h, q_width, kv_width = self.hidden, self.heads * self.head_size, self.kv_heads * self.head_size
        attention = self._latent_params() if self.kv_rank else h * (2 * q_width + 2 * kv_width)
        used = self.experts_per_token if self.experts else 1
        ffn = self.dense_ffn if dense else used * self.ffn + self.shared_ffn
        return attention + (3 if self.gated else 2) * h * ffn


@dataclass(frozen=True)
class Conv:
    """A convolution, modeled as a matmul with M = samples * side^2, N = outside and K = inside * kernel^2."""

    side: int
    inside: int
    outside: int
    kernel: int
    groups: int = 1
    stride: int = 1

    @property
    def inner(self) -> int:
        """Length of one dot product."""
        return self.inside // self.groups * self.kernel**2

    @property
    def params(self) -> int:
        """The number of weights, plus the scale and shift of the following batch norm."""
        return self.inner * self.outside + 2 * self.outside

    @property
    def flops(self) -> float:
        """Forward flops of one image."""
        return 2.0 * self.side**2 * self.outside * self.inner


@dataclass(frozen=True)
class ConvNet:
    """A ResNet of bottleneck blocks.

    Args:
        depth: 50, 101 or 152 layers.
        image: The image's side length in pixels.
        groups, group_width: 32 and 4 for ResNeXt 32x4d.
    """

    name: str
    depth: int
    image: int = 224
    classes: int = 1000
    groups: int = 1
    group_width: int = 64

    @property
    def convs(self) -> tuple[Conv, ...]:
        """All convolutions in order."""
        side = self.image // 4
        convs = [Conv(self.image // 2, 3, 64, 7, stride=2)]
        inside = 64
        for stage, (blocks, width) in enumerate(zip(DEPTHS[self.depth], STAGE_WIDTHS, strict=True)):
            middle = width * self.group_width * self.groups // 64
            for block in range(blocks):
                before = side
                side = side // 2 if block == 0 and stage else side
                convs.append(Conv(before, inside, middle, 1))
                convs.append(Conv(side, middle, middle, 3, self.groups, before // side))
                convs.append(Conv(side, middle, width * EXPANSION, 1))
                if block == 0:
                    convs.append(Conv(side, inside, width * EXPANSION, 1, stride=before // side))
                inside = width * EXPANSION
        return tuple(convs)

    def params(self) -> int:
        """Return the total parameter count."""
        width = STAGE_WIDTHS[-1] * EXPANSION
        return sum(conv.params for conv in self.convs) + width * self.classes + self.classes

    def forward_flops(self, images: int) -> float:
        """Return the FLOPs of a forward pass."""
        return images * sum(conv.flops for conv in self.convs)

    @property
    def activation_values(self) -> int:
        """Activation elements per image over all layers, counted before and after each norm."""
        return sum(2 * conv.side**2 * conv.outside for conv in self.convs)
