"""Count the memory that training needs on one device, from the shapes and dtypes of a model's parameters.

The launch check, `trainingkit memory`, automatic fitting, pipeline limits and out-of-memory advice all use this count.
Weights, gradients, optimizer states and the exchange's copies are exact. Activations are estimated for a transformer
with fused attention, and a run replaces that estimate with its own measurements.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from trainingkit.cluster.machine import available_memory
from trainingkit.cluster.peak_memory import process_bytes
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.device import is_gpu, reserved_bytes, unreserved_bytes
from trainingkit.kernels.reference.adamw import encoded_bytes
from trainingkit.models.chunked_loss import LARGE_VOCABULARY
from trainingkit.models.chunked_loss.one_pass import MAX_CPU_ROWS, MAX_GPU_ROWS
from trainingkit.models.chunked_loss.projection import CPU_CHUNK, GPU_CHUNK
from trainingkit.models.parameters import embeddings, head, parameter_ids
from trainingkit.models.quantization import BLOCK_SIZE, UNUSED_MODULES, QuantizedLinear, quantizable_layers
from trainingkit.models.streaming import CACHE_BYTES, weight_stream
from trainingkit.optim.small_states import GPU_CHUNK as STATE_CHUNK
from trainingkit.optim.small_states import MIN_8BIT_ELEMENTS
from trainingkit.parallel.blocks import count_parameters, model_blocks, outline_model
from trainingkit.precision.compute import DTYPES
from trainingkit.precision.updates import CHUNK as UPDATE_CHUNK
from trainingkit.sync.auto.levels import PLAIN, Level, initial_level
from trainingkit.sync.footprint import SyncedParameters, SyncFootprint, sync_footprint
from trainingkit.sync.parameters import compressed_names
from trainingkit.sync.section import SyncSection
from trainingkit.trainer.worker_memory import PROCESS_BYTES

GPU_SHARE = 0.9
"""Usable fraction of free GPU memory. The rest is for library workspaces and fragmentation."""
PACKED_BYTES = 0.5 + 4 / BLOCK_SIZE
"""Bytes per 4-bit weight, including its share of a scale."""
DECODING_BYTES, ROUNDING_BYTES = 50, 12
"""Temporary bytes per element for updating 8-bit states without Triton, and for stochastic rounding."""
COMPOSITE_ACTIVATIONS = {"NewGELUActivation", "FastGELUActivation", "AccurateGELUActivation"}
"""Activation functions that consist of several operators, which save four tensors in fp32."""
FP32_BYTES = 4
MAX_TOKENS = 1 << 30
Moments = Mapping[nn.Parameter, int]
"""The number of full-size optimizer states of each parameter."""


@dataclass(frozen=True)
class ActivationBytes:
    """The memory of one forward and backward pass, in bytes per packed token unless noted.

    Args:
        blocks: The number of blocks.
        block, boundary: What one block saves for backward, without and with activation checkpointing.
        rest: What the layers outside the blocks save.
        fixed: Bytes that do not depend on the tokens, such as a dequantized weight.
        backward: The temporaries of one block's backward.
        logits: The temporaries of the loss, which exist for at most `logit_rows` tokens at once.
        casts: Bytes of cast weights that a block saves unless it is checkpointed.
        cached: The part of `fixed` that autocast's copies of all trainable weights take.
    """

    blocks: int
    block: float
    boundary: float
    rest: float
    fixed: int
    backward: float = 0.0
    logits: float = 0.0
    logit_rows: int = MAX_TOKENS
    casts: int = 0
    cached: int = 0

    def peak(self, tokens: int, checkpointed: int) -> int:
        """Return the peak bytes of a micro-batch in which `checkpointed` blocks are recomputed."""
        checkpointed = min(checkpointed, self.blocks)
        block = tokens * self.block + self.casts
        saved = (self.blocks - checkpointed) * block + tokens * (checkpointed * self.boundary + self.rest)
        in_backward = tokens * self.backward + (block if checkpointed else 0)
        return round(self.fixed + saved + max(in_backward, min(tokens, self.logit_rows) * self.logits))

    def max_tokens(self, room: int, checkpointed: int) -> int:
        """Return the most tokens whose `peak` is at most `room` bytes, or 0 if none fit."""
        return bisect.bisect_right(range(1, MAX_TOKENS), room, key=lambda tokens: self.peak(tokens, checkpointed))


@dataclass(frozen=True)
class MemoryModel:
    """The bytes that one whole replica needs on its device.

    Args:
        frozen: Frozen weights and buffers, with 4-bit weights at their packed size.
        trained, gradients, states: The trainable weights, their gradients and their optimizer states.
        exchange: The exchange's copies that must be on the device.
        streamed_minimum: The part of `frozen` that is on the device at once if all that can be is streamed.
        optional_exchange: What the exchange adds if there is room: residuals on a GPU, and hiding under "auto".
        update: The temporaries of the optimizer step, which follows the last backward.
    """

    frozen: int
    trained: int
    gradients: int
    states: int
    exchange: int
    streamed_minimum: int
    activations: ActivationBytes
    optional_exchange: int = 0
    update: int = 0

    @classmethod
    def of(
        cls,
        model: nn.Module,
        config: KitConfig,
        *,
        ranks: int,
        on_gpu: bool,
        compute: str,
        moments: Moments | None = None,
        owned_share: float | None = None,
    ) -> MemoryModel:
        """Estimate a model's memory without reading or changing its weights.

        Args:
            model: The model in its training dtypes. Its weights may be meta or deferred, and not yet quantized.
            ranks: The number of replicas.
            compute: The dtype of matmuls: "fp32", "bf16" or "fp16".
            moments: By default, every trainable parameter has two, as in AdamW.
            owned_share: See `sync_footprint`.
        """
        sizes = ParameterBytes(model, config)
        blocks = model_blocks(model, outline_model(model))
        frozen = sizes.weights(each for each in model.parameters() if not each.requires_grad)
        frozen += sum(each.nbytes for each in model.buffers())
        trained, states = sizes.weights(sizes.trainable.values()), sum(sizes.states(moments).values())
        sync = sizes.exchange(ranks, initial_codec(config.sync, on_gpu=on_gpu), on_gpu=on_gpu, owned_share=owned_share)
        exchange = sync.beside_model + (sync.state if config.sync.residuals == "device" or not on_gpu else 0)
        full = sizes.exchange(ranks, initial_codec(config.sync, on_gpu=False), on_gpu=on_gpu, owned_share=owned_share)
        wanted = full.beside_model + (0 if on_gpu and config.sync.residuals == "host" else full.state + full.working)
        wanted += 2 * trained if ranks > 1 and config.sync.setting.chooses_mode else 0
        streamed = sizes.streamable()
        activations = _estimate_activations(model, blocks, config, sizes, on_gpu=on_gpu, compute=compute)
        return cls(
            frozen,
            trained,
            trained,
            states,
            exchange,
            frozen - streamed,
            activations,
            max(0, wanted - exchange),
            sizes.update(on_gpu=on_gpu),
        )

    @property
    def training_state(self) -> int:
        """The bytes that grow with the trainable parameters."""
        return self.trained + self.gradients + self.states + self.exchange

    def temporaries(self, tokens: int) -> int:
        """Return the peak temporary bytes of a fully checkpointed micro-batch or of the optimizer step, if larger."""
        return max(self.update, self.activations.peak(tokens, self.activations.blocks))

    def minimum(self, tokens: int) -> int:
        """Return the least memory in which a micro-batch trains, with full checkpointing and streaming."""
        return self.streamed_minimum + self.training_state + self.temporaries(tokens)

    def frozen_room(self, capacity: int, longest: int) -> int:
        """Return the bytes left for frozen weights when training on `longest` tokens with all blocks checkpointed."""
        return max(0, capacity - self.training_state - self.optional_exchange - self.temporaries(longest))

    def streamed(self, capacity: int, longest: int) -> int:
        """Return the bytes of frozen weights that do not fit into `frozen_room` and can be streamed."""
        return max(0, self.frozen - max(self.streamed_minimum, self.frozen_room(capacity, longest)))


def device_capacity(config: KitConfig, device: torch.device, local_ranks: int) -> int:
    """Return the bytes that this process's tensors may take in all, including those that exist already."""
    budget = config.memory.budget_bytes
    if is_gpu(device):
        usable = int(GPU_SHARE * (unreserved_bytes(device) + reserved_bytes(device)))
        return min(usable, budget or usable)
    usable = available_memory() // local_ranks + process_bytes().get("RssAnon", PROCESS_BYTES)
    return max(0, min(usable, budget or usable) - PROCESS_BYTES)


def streams_weights(config: KitConfig) -> bool:
    """Return whether a run can stream its frozen weights to the device when they do not fit."""
    if not isinstance(config, Recipe) or config.parallel.spreads:
        return False
    return config.freezes_weights and config.model_section().is_pretrained()


def int8_layers(model: Any, config: KitConfig, *, on_gpu: bool) -> list[Any]:
    """Return the frozen layers that are offloaded if the run uses int8.

    Embeddings are among them on a CPU, which would otherwise hold them in fp32. A GPU keeps them and the head, since a
    tied weight would be copied from the host for every lookup.
    """
    if not (isinstance(config, Recipe) and config.freezes_weights and config.model_section().is_pretrained()):
        return []
    if config.quantization or config.parallel.weight_shards > 1 or config.parallel.splits_layers:
        return []
    has_trained_rows = any(hasattr(type(each), "get_merged_weights") for each in model.modules())
    kept = parameter_ids([*embeddings(model), *head(model)] if on_gpu or has_trained_rows else [])
    layers = [m for m in model.modules() if type(m) in (nn.Linear, nn.Embedding) or type(m).__name__ == "Conv1D"]
    return [layer for layer in layers if not layer.weight.requires_grad and id(layer.weight) not in kept]


def initial_codec(section: SyncSection, *, on_gpu: bool) -> Level:
    """Return the compression level with which a run starts."""
    if section.setting.is_plain or (section.setting.is_auto and on_gpu and section.residuals != "device"):
        return Level(PLAIN)
    if section.setting.is_auto:
        return initial_level(max_ratio=section.max_ratio, min_density=section.min_density)
    return Level.from_codec(section.codec, normalise=section.normalise)


class ParameterBytes:
    """Counts the tensors that a rank holds for its parameters.

    Args:
        elements: The local elements of each parameter on this rank, by name. By default, it holds the whole model.

    Attributes:
        parameters, trainable: This rank's parameters, by name.
        quantized: The unpacked shape of each weight that is or will be stored in 4 bits.
    """

    def __init__(self, model: nn.Module, config: KitConfig, elements: Mapping[str, int] | None = None) -> None:
        self._model, self._config = model, config
        self.parameters = {name: p for name, p in model.named_parameters() if elements is None or name in elements}
        self.trainable = {name: p for name, p in self.parameters.items() if p.requires_grad}
        packed = [each for each in model.modules() if isinstance(each, QuantizedLinear)]
        self.quantized = {each.weight: torch.Size((each.out_features, each.in_features)) for each in packed}
        if isinstance(config, Recipe) and config.quantization and not packed:
            weights = [model.get_parameter(f"{name}.weight") for name in quantizable_layers(model)]
            self.quantized = {each: each.shape for each in weights}
        self._widths: dict[torch.Tensor, float] = dict.fromkeys(self.quantized, PACKED_BYTES)
        if (stream := weight_stream(model)) is not None:
            self._widths |= dict.fromkeys(stream.cache_sizes(), CACHE_BYTES)
        elif config.precision.frozen == "int8":  # Only calibration shows whether a CPU's head takes less too.
            self._widths |= {each.weight: CACHE_BYTES for each in int8_layers(model, config, on_gpu=True)}
        self._elements = {
            p: elements[name] if elements else self.shape(p).numel() for name, p in self.parameters.items()
        }

    def shape(self, parameter: nn.Parameter) -> torch.Size:
        """Return the shape that a parameter has in its matmul."""
        return self.quantized.get(parameter, parameter.shape)

    def weights(self, parameters: Iterable[nn.Parameter]) -> int:
        """Return the stored bytes of these parameters."""
        sizes = (self._elements[p] * self._widths.get(p, p.element_size()) for p in parameters)
        return round(sum(sizes))

    def streamable(self) -> int:
        """Return the bytes that streaming can free: all frozen blocks, embeddings and heads except the largest one."""
        model = self._model
        if not streams_weights(self._config):
            return 0
        names = set(getattr(model, UNUSED_MODULES, ()))
        unused = [each for name, each in model.named_modules() if name in names and isinstance(each, nn.Linear)]
        units = [
            {each for each in unit.parameters() if each.dim() > 1 and not each.requires_grad}
            for unit in (*model_blocks(model, outline_model(model)), *embeddings(model), *head(model), *unused)
        ]
        return self.weights(set().union(*units)) - max(map(self.weights, units), default=0)

    def states(self, moments: Moments | None = None) -> dict[str, int]:
        """Return the bytes of each trainable parameter's optimizer state."""
        small = isinstance(self._config, Recipe) and self._config.optimizer.get("states") == "8bit"
        sizes = {}
        for name, parameter in self.trainable.items():
            count = self._elements[parameter]
            each = encoded_bytes(count) if small and parameter.numel() >= MIN_8BIT_ELEMENTS else 4 * count
            sizes[name] = (2 if moments is None else moments.get(parameter, 0)) * each
        return sizes

    def update(self, *, on_gpu: bool) -> int:
        """Estimate the temporaries of stochastic rounding and of 8-bit states, which both work in chunks."""
        counts = [self._elements[each] for each in self.trainable.values()]
        largest, decoding = max(counts, default=0), 0
        if on_gpu and isinstance(self._config, Recipe) and self._config.optimizer.get("states") == "8bit":
            decoding = DECODING_BYTES * min(largest, STATE_CHUNK)
        if self._config.precision.weights != "bf16":
            return decoding
        return 8 * min(sum(counts), max(largest, UPDATE_CHUNK)) + max(decoding, ROUNDING_BYTES * largest)

    def exchange(self, replicas: int, level: Level, *, on_gpu: bool, owned_share: float | None = None) -> SyncFootprint:
        """Return the memory of the synchronizer at a compression level."""
        section, counts = self._config.sync, {name: self._elements[p] for name, p in self.trainable.items()}
        if not counts:
            return SyncFootprint()
        names = compressed_names(self._model, with_embeddings=section.compresses_embeddings)
        compressed = sum(counts.get(name, 0) for name in names)
        width = min(each.element_size() for each in self.trainable.values())
        return sync_footprint(
            level.setting,
            SyncedParameters(compressed, sum(counts.values()) - compressed, max(counts.values()), width),
            replicas,
            normalise=level.normalise,
            staged=self._config.precision.compute == "fp16" or (on_gpu and section.residuals != "device"),
            bucket_mb=section.bucket_mb,
            owned_share=owned_share,
        )


def _estimate_activations(
    model: Any, blocks: list[nn.Module], config: KitConfig, sizes: ParameterBytes, *, on_gpu: bool, compute: str
) -> ActivationBytes:
    """Assume that a block saves the input and the output of each matmul, and the inputs of its norms."""
    width = FP32_BYTES if compute == "fp32" else 2
    residual = 2 if config.precision.weights == "bf16" else FP32_BYTES
    outside = parameter_ids([*embeddings(model), *head(model)])
    matrices = {name: p for name, p in sizes.parameters.items() if p.dim() > 1 and id(p) not in outside}
    inside, count = parameter_ids(blocks or [model]), max(1, len(blocks))
    body = [p for name, p in matrices.items() if id(p) in inside and "lora_" not in name]
    text = model.config.get_text_config() if hasattr(getattr(model, "config", None), "get_text_config") else None
    experts = getattr(text, "num_experts_per_tok", None)
    experts = experts if isinstance(experts, int) else 1
    sides = [[side * (experts if p.dim() == 3 else 1) for side in sorted(sizes.shape(p))[-2:]] for p in body]
    output = max((p for each in head(model) for p in each.parameters() if p.dim() == 2), key=len, default=None)
    classes, hidden = (0, 1) if output is None else output.shape
    widest = max(map(max, sides), default=0)

    is_fused = config.run.fused_kernels != "off" and isinstance(config, Recipe) and config.model.get("kind") == "hf"
    layers = [(type(each).__name__, each) for each in blocks[0].modules()] if blocks else []
    norms = sum("Norm" in kind and count_parameters(each) >= hidden for kind, each in layers)
    is_composite = any(kind in COMPOSITE_ACTIVATIONS for kind, _ in layers)
    matmul_bytes = width * sum(inputs + outputs for inputs, outputs in sides) / count
    norm_bytes = max(1, norms - 1) * residual * hidden
    block = matmul_bytes + norm_bytes
    if is_composite:
        # Such a GELU is several operators, which save four tensors in fp32.
        block += 4 * FP32_BYTES * widest
    if not is_fused:
        block += width * widest + 8 * hidden
    elif sizes.quantized and compute != "fp16" and any(hasattr(each, "gate_proj") for _, each in layers):
        block -= width * (widest + 3 * hidden)  # The gated product is not saved, and a shared input only once.

    # Autocast caches its copies of trainable weights. Those of frozen weights last only while autograd saves them.
    downcast = [p for p in matrices.values() if p.element_size() > width and p not in sizes.quantized]
    cached = width * sum(p.numel() for p in downcast if p.requires_grad)
    casts = 0 if is_fused else width * sum(p.numel() for p in downcast if not p.requires_grad) // count

    def temporary(weight: nn.Parameter) -> int:
        """Return the bytes of a weight's dequantized or cast copy, or of its gradient before accumulation."""
        if weight in sizes.quantized and on_gpu:  # bitsandbytes' CPU kernels may go through fp32.
            return width * sizes.shape(weight).numel()
        if weight in sizes.quantized or weight.requires_grad:
            return (4 + width % 4) * sizes.shape(weight).numel()
        if sizes.weights([weight]) < weight.nbytes:  # An exact pass reads an offloaded weight, and casts it.
            return (CACHE_BYTES + (0 if weight is output else width)) * weight.numel()
        return 0 if weight.dtype == DTYPES[compute] else width * weight.numel()

    mode, rows, logits = config.memory.chunked_loss, MAX_TOKENS, 12 + width
    in_head = 0 if output is None else temporary(output)
    if output is not None and (mode == "on" or (mode == "auto" and classes >= LARGE_VOCABULARY)):
        if is_fused and compute != "fp16" and output.element_size() >= width:
            rows, logits = MAX_GPU_ROWS if on_gpu else MAX_CPU_ROWS, 4 if width == 4 else 8
        else:
            chunk = GPU_CHUNK if on_gpu else CPU_CHUNK
            rows, in_head = max(1, chunk // classes), in_head if output.requires_grad else min(in_head, width * chunk)
    return ActivationBytes(
        blocks=len(blocks),
        block=block,
        boundary=residual * hidden,
        rest=2 * residual * hidden + (0 if blocks else block),
        fixed=cached + max([in_head, *map(temporary, body)]),
        backward=3 * (4 if is_composite else width) * widest,
        logits=logits * classes,
        logit_rows=rows,
        casts=casts,
        cached=cached,
    )
