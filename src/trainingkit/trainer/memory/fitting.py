"""Fit a replica's steps into its device's memory, by applying these methods in order.

1. Micro-batches shrink, as long as they stay large enough to keep the device busy.
2. Each micro-batch checkpoints as many blocks as its tokens require (`checkpointing.py`).
3. Frozen weights are streamed (`models/streaming.py`). Micro-batches then grow, since each one copies the weights.

The choices follow from `MemoryModel`, the memory that is free at the start of a step, and the measured activations of
one block. If a pass runs out of memory anyway, `MemoryFitter.recover` repeats it once, then applies the next method.
The first two are undone after some steps without a failure. No method changes the gradient beyond rounding, so each
rank decides alone. With ample memory, nothing is measured or wrapped.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn

from trainingkit.cluster.allocator import return_free_pages, return_freed_memory
from trainingkit.cluster.peak_memory import process_bytes
from trainingkit.config.recipe import Recipe
from trainingkit.core.units import format_bytes
from trainingkit.data.batch import MIN_SAMPLE_LENGTH, VALUES_PER_TOKEN, Batch, RankBatch
from trainingkit.device import allocated_bytes, host_values, is_gpu, total_bytes
from trainingkit.models.forward_wrappers import Forward
from trainingkit.models.packing import is_token_batch, packs_samples
from trainingkit.models.streaming import weight_stream
from trainingkit.parallel.gpu_split import gpu_split
from trainingkit.trainer.balance.balancer import free_memory
from trainingkit.trainer.balance.deal import MicroBatchLimit
from trainingkit.trainer.balance.global_loader import DealtBatch
from trainingkit.trainer.balance.spare_memory import READ_INTERVAL_S
from trainingkit.trainer.balance.split_memory import SplitActivations, SplitMemory
from trainingkit.trainer.batch import count_samples, fields
from trainingkit.trainer.memory.checkpointing import BlockChooser
from trainingkit.trainer.memory.measured_block import measure_saved_bytes
from trainingkit.trainer.memory_model import GPU_SHARE, MAX_TOKENS, MemoryModel, ParameterBytes, device_capacity
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.train_state import TrainState
from trainingkit.trainer.worker_memory import PROCESS_BYTES

MIN_EFFICIENT_TOKENS = {"cuda": 1024, "cpu": 128}
"""Below this size, the fixed time of a micro-batch is assumed to cost more than activation checkpointing."""
STREAMING_TOKENS = {"cuda": 2800, "cpu": 400}
"""Tokens per micro-batch whose compute time hides copying one byte per parameter (GPU: 100 TFLOP/s, 12 GB/s)."""
AMPLE_FACTOR = 3
"""A micro-batch is not examined further if this multiple of its estimated activations fits."""
CPU_SHARE = 0.8
"""The share of a CPU's free memory that activations may fill. The kernel kills a worker that takes too much."""
RECOMPUTATION_COST = 0.4
"""The time of a forward pass, relative to forward and backward: a third with all weights, and a half with LoRA."""
FIRST_WAIT, MAX_WAIT = 8, 512
"""The steps after an out-of-memory error until micro-batches grow again. Each new error doubles the wait."""


class BatchShape(NamedTuple):
    """The samples of a micro-batch, and the tokens (or image patches) of the longest one."""

    samples: int
    length: int

    @classmethod
    def of(cls, batch: Any) -> BatchShape:
        """Measure a batch as `sample_length` measures a sample."""
        tensors = {name: each for name, each in (fields(batch) or {}).items() if isinstance(each, Tensor)}
        samples = max(1, count_samples(batch))
        if "input_ids" in tensors:
            return cls(samples, max(tensors[name].numel() for name in {"input_ids", "labels"} & {*tensors}) // samples)
        values = sum(each.numel() for each in tensors.values()) // samples
        return cls(samples, max(MIN_SAMPLE_LENGTH, values // VALUES_PER_TOKEN))


class _Pass(NamedTuple):
    """A micro-batch, with the number of checkpointed blocks and the predicted bytes of its activations."""

    shape: BatchShape
    checkpointed: int
    peak: float


class Regrowth:
    """Decides when micro-batches that shrank after an out-of-memory error may grow again."""

    def __init__(self) -> None:
        self._wait = 0
        self._grows_at = 0

    @property
    def has_failed(self) -> bool:
        """Whether any step has run out of memory."""
        return self._wait > 0

    def is_due(self, step: int) -> bool:
        """Return whether the wait after the latest error has passed."""
        return step >= self._grows_at

    def record_failure(self, step: int) -> None:
        """Restart the wait. It doubles if the previous one had passed."""
        if self.is_due(step):
            self._wait = min(2 * self._wait or FIRST_WAIT, MAX_WAIT)
        self._grows_at = step + self._wait


class MemoryFitter:
    """Chooses one rank's micro-batch sizes, activation checkpointing and weight streaming during a run.

    Args:
        session: Returns the current session.
        notify: Receives notices for the user.

    Attributes:
        blocks: Chooses the checkpointed blocks.
        failed_length: The length of the latest sample that did not fit by any means.
        has_stopped_run: Whether the run ends because of that sample.
    """

    def __init__(
        self, state: TrainState, recipe: Recipe, session: Callable[[], Session], notify: Callable[[str], object]
    ) -> None:
        self.failed_length, self.has_stopped_run = 0, False
        self._state, self._recipe, self._session, self._notify = state, recipe, session, notify
        self._device = session().device
        self._is_text = state.data is not None and state.data.task == "language"
        self._longest_sample = (state.data.seq_len if state.data is not None else None) or 0
        self._stream, self._packs = weight_stream(state.model), packs_samples(state.model)
        self._memory, self._ranks = self._count_memory(), session().world_size
        is_known_code = recipe.model.get("kind") in ("hf", "llama")
        # A budget needs measured blocks, and `_measure` understands only those of text models.
        needs_own_measurement = recipe.memory.budget is not None and not self._is_text
        self.blocks = BlockChooser(
            state.model, self._memory.activations, verifies=needs_own_measurement or not is_known_code
        )
        self._measured_tokens = 0
        self._split = gpu_split(state.model)
        self._split_memory: SplitMemory | None = None
        if self._split is not None:
            self._split_memory = SplitMemory(state.model, recipe, self._memory, self._longest_sample)
        self._sizes = ParameterBytes(state.model, recipe)
        self._parameters = sum(self._sizes.shape(each).numel() for each in state.model.parameters())
        self._unexplained = 0 if is_gpu(self._device) else self._process_overhead()
        self._capacity, self._room, self._read_s = 0, 0, -math.inf
        self._ceiling, self._failed_capacity, self._released = math.inf, 0, 0
        self._regrowth = Regrowth()
        self._latest = _Pass(BatchShape(1, 1), 0, 0.0)
        self._announced: str | None = None
        self._returns_freed_memory = False
        self._update_activation_budget()

    def begin_step(self) -> None:
        """Adapt to the memory that is free now. The previous step's gradients must have been cleared."""
        self.blocks.begin_step()
        if (ranks := self._session().world_size) != self._ranks:
            self._memory, self._ranks, self._read_s = self._count_memory(), ranks, -math.inf
        if is_gpu(self._device) or time.monotonic() - self._read_s >= READ_INTERVAL_S:
            self._update_activation_budget()
        self._release(-self._room)
        if self._regrowth.is_due(self._state.step) and not self._recipe.run.deterministic:
            self._ceiling = math.inf
            # A snapshot's limit is out of date.
            self._state.balance.raise_token_limit(MAX_TOKENS if self._regrowth.has_failed else 0)

    def limit(self, limit: MicroBatchLimit) -> MicroBatchLimit:
        """Return the loader's micro-batch limit, further restricted to what fits in memory."""
        if self._recipe.batch.has_size and not self._is_text:  # BatchNorm depends on the size that the user has set.
            return limit
        if self._recipe.run.deterministic:
            return replace(limit, fitting=self._reproducible_tokens())
        activations, blocks = self.blocks.activations, len(self.blocks)
        tokens = activations.max_tokens(self._room, self.blocks.always_checkpointed)
        most = activations.max_tokens(self._room, blocks)
        if self._stream is not None and self._stream.streamed_bytes:
            wanted = STREAMING_TOKENS[self._device.type] * self._stream.streamed_bytes // self._parameters
            spare = max(0, self._stream.releasable_bytes - self._stream.working_bytes)  # Prefetching is kept.
            tokens = max(most, min(wanted, activations.max_tokens(self._room + spare, blocks)))
        else:
            tokens = max(tokens, min(most, MIN_EFFICIENT_TOKENS[self._device.type]))
        padding_cost = min(1.0, self._padding_bytes() * tokens / max(1, self._room)) if self._packs else 1.0
        return replace(limit, fitting=max(1, tokens), padding_cost=padding_cost)

    def micro_batches(self, batch: RankBatch) -> Sequence[Batch]:
        """Group this rank's samples into micro-batches that fit."""
        balance = self._state.balance
        if isinstance(batch, DealtBatch) and balance.limit is not None:
            return batch.regrouped(self.limit(balance.limit))
        return batch.micro_batches

    def plan(self, batch: Any, *, in_fp32: bool = False) -> contextlib.AbstractContextManager[None]:
        """Make room for a micro-batch, and return the context for its forward and backward pass."""
        shape, activations, scale = BatchShape.of(batch), self.blocks.activations, 2 if in_fp32 else 1
        padded, fewest = scale * shape.samples * shape.length, self.blocks.always_checkpointed
        peak = activations.peak(padded, fewest)
        if self._recipe.memory.budget is None and AMPLE_FACTOR * peak <= min(self._room, self._ceiling):
            self._latest = _Pass(shape, fewest, peak)
            self._announce()
            return contextlib.nullcontext()
        tokens = padded
        if self._packs and is_token_batch(batch) and "attention_mask" in batch:
            tokens = scale * int(host_values(batch["attention_mask"]).count_nonzero())
        padding = round((padded - tokens) * self._padding_bytes())
        self._release(activations.peak(tokens, len(self.blocks)) + padding - self._room)
        room = math.inf if self._is_left_to_budget() else min(self._room, self._ceiling) - padding
        count = self.blocks.choose(tokens, room)
        self._latest = _Pass(shape, count, activations.peak(tokens, count) + padding)
        if count > fewest and not is_gpu(self._device) and self._recipe.memory.budget is None:
            self._returns_freed_memory = return_freed_memory()
        if self._returns_freed_memory and _resident_tensor_bytes() + self._latest.peak > CPU_SHARE * self._capacity:
            return_free_pages()  # Each micro-batch leaves holes in the heap that are too small for a longer one.
        self._announce()
        measures = self._is_text and self.blocks.can_measure and not in_fp32 and tokens > 2 * self._measured_tokens
        return self.blocks.checkpointed(count, partial(self._measure, tokens) if measures else None)

    def recover(self) -> bool:
        """Apply the next memory-saving measure after an out-of-memory error. Return False if none is left."""
        (samples, length), checkpointed, peak = self._latest
        if self._stream is not None:
            self._stream.reset()
        free_memory(self._device)
        balance, capacity, room = self._state.balance, self._capacity, self._room
        self._update_activation_budget()
        is_new = self._regrowth.is_due(self._state.step)
        self._regrowth.record_failure(self._state.step)
        if self._capacity < capacity and self._room < peak <= room:
            change = f"{format_bytes(capacity - self._capacity)} less is free than before"
        elif is_new:  # The shortage may have passed, or the cache may have been fragmented.
            change = "unused memory is freed"
        elif samples > 1 and balance.limit_tokens(samples * length // 2):
            change = "its micro-batches are halved"
        elif checkpointed < len(self.blocks) and self._ceiling > 0:
            floor = self.blocks.activations.fixed if peak > self.blocks.activations.fixed + 1 else -peak
            self._ceiling, change = min(self._ceiling, (floor + peak) // 2), "more blocks are checkpointed"
        elif self.reserve(max(1, round(peak / 4), self._released)):
            change = "more weights are streamed"
        else:
            self.failed_length, self._failed_capacity = length, self._capacity
            self._offer_longest_sample()
            return False
        self._notify(f"Out of memory on rank {self._session().rank}: {change}, and the step is repeated.")
        return True

    def reserve(self, nbytes: int) -> bool:
        """Free `nbytes` for unpredicted allocations by streaming more weights. Return False if nothing was freed."""
        freed = self._stream.release(nbytes) if self._stream is not None and self._stream.releasable_bytes else 0
        self._unexplained += freed
        self._released += freed
        return freed > 0

    def give_up(self) -> None:
        """Record that the run is stopping because this rank is out of memory."""
        self.has_stopped_run = True

    def close(self) -> None:
        """Restore the model's KV cache setting."""
        self.blocks.close()

    def _count_memory(self) -> MemoryModel:
        session = self._session()
        return MemoryModel.of(
            self._state.model,
            self._recipe,
            ranks=session.world_size,
            on_gpu=is_gpu(self._device),
            compute=session.compute,
            owned_share=self._state.owned_share,
        )

    def _resident_frozen_bytes(self) -> int:
        stream = self._stream
        memory = self._memory
        if self._split and self._split_memory:
            memory = self._split_memory.on_first_gpu(self._split.blocks[self._device])
        return memory.frozen - (0 if stream is None else stream.streamed_bytes - stream.working_bytes)

    def _process_overhead(self) -> int:
        """Return a CPU worker's resident bytes other than its weights and `PROCESS_BYTES`, such as its dataset."""
        held = process_bytes().get("RssAnon" if self._recipe.memory.budget is None else "VmRSS", 0)
        return max(0, held - PROCESS_BYTES - self._resident_frozen_bytes() - self._memory.trained)

    def _update_activation_budget(self) -> None:
        """Recompute the memory available for activations."""
        memory, stream, self._read_s = self._memory, self._stream, time.monotonic()
        self._capacity = device_capacity(self._recipe, self._device, self._session().place.local_world_size)
        held = self._resident_frozen_bytes() + memory.training_state + (memory.optional_exchange if stream else 0)
        if is_gpu(self._device):
            to_come = memory.gradients if self._ranks == 1 else 0  # With several ranks, they are in DDP's buckets.
            to_come += 0 if stream is None else stream.working_bytes - stream.loaded_bytes
            self._room = self._capacity - self._unexplained - max(held, allocated_bytes(self._device) + to_come)
            self._read_other_gpus()
        else:
            held = max(held + self._unexplained, self._measure_held_bytes())
            held += max(stream.cache_sizes().values(), default=0) if stream else 0  # An exact pass reads the original.
            self._room = int(CPU_SHARE * (self._capacity - held))
        self._offer_longest_sample()

    def _read_other_gpus(self) -> None:
        """Limit the activations of a split model by the room on each of its GPUs."""
        if self._split is None or self._split_memory is None:
            return
        rooms = [
            device_capacity(self._recipe, device, 1) - allocated_bytes(device) - self._split_memory.lent_bytes(blocks)
            for device, blocks in self._split.blocks.items()
            if device != self._device
        ]
        counts = list(self._split.blocks.values())
        self.blocks.activations = SplitActivations.of(self.blocks.activations, counts, [self._room, *rooms])

    def _measure_held_bytes(self) -> int:
        """Return a CPU worker's memory use between steps, or 0 if its allocator retains freed memory."""
        if not self._returns_freed_memory:  # The heap still has the previous step's activations.
            return 0
        return_free_pages()
        return _resident_tensor_bytes()

    def _offer_longest_sample(self) -> None:
        """Report the maximum sample length that fits on this rank to the load balancer."""
        room, longest = self._room + (0 if self._stream is None else self._stream.releasable_bytes), math.inf
        if self._is_text and self.blocks.activations.peak(self._longest_sample, len(self.blocks)) > room:
            longest = self.blocks.activations.max_tokens(room, len(self.blocks))
        if self.failed_length and GPU_SHARE * self._capacity <= self._failed_capacity:  # No memory has come back.
            longest = min(longest, 3 * self.failed_length // 4)
        self._state.balance.offer_longest_sample(longest)

    def _release(self, nbytes: int) -> None:
        if nbytes > 0 and self._stream is not None and self._stream.releasable_bytes:
            share = 1.0 if is_gpu(self._device) else CPU_SHARE
            self._room += int(share * self._stream.release(math.ceil(nbytes / share)))
            self._read_other_gpus()

    def _reproducible_tokens(self) -> float:
        """Return a reproducible token limit per micro-batch, from the budget and GPU size instead of free memory."""
        capacity, memory = self._recipe.memory.budget_bytes or math.inf, self._memory
        on_gpu = is_gpu(self._device)
        capacity = min(capacity, GPU_SHARE * total_bytes(self._device)) if on_gpu else capacity - PROCESS_BYTES
        if capacity == math.inf:
            return math.inf
        room = int(capacity) - memory.frozen - memory.training_state
        activations = memory.activations
        if self._split and self._split_memory:
            budget = self._recipe.memory.budget_bytes or math.inf
            counts = list(self._split.blocks.values())
            capacities = [int(min(budget, GPU_SHARE * total_bytes(device))) for device in self._split.blocks]
            rooms = self._split_memory.activation_rooms(counts, capacities)
            room = rooms[0]
            activations = SplitActivations.of(activations, counts, rooms)
        return max(1, activations.max_tokens(room, self.blocks.always_checkpointed))

    def _is_left_to_budget(self) -> bool:
        """Return whether to rely on the budget's measured peaks alone, which are exact for fixed-length samples."""
        is_uniform = self._state.data is None or not self._state.data.variable_length
        return self._recipe.memory.budget is not None and is_uniform and not self._stream and self._ceiling == math.inf

    def _padding_bytes(self) -> float:
        """Return the bytes of a padding token in a packed micro-batch, which only the head and the loss see."""
        activations = self.blocks.activations
        return activations.rest + (activations.logits if activations.logit_rows == MAX_TOKENS else 0.0)

    def _measure(self, planned: int, block: nn.Module, forward: Forward, args: Any, kwargs: dict[str, Any]) -> None:
        """Measure the activation bytes that one block saves for backward, and use them in place of the estimate."""
        hidden = args[0] if args else kwargs.get("hidden_states")
        if not isinstance(hidden, Tensor) or planned <= self._measured_tokens:
            return
        tokens, shapes = hidden.shape[:-1].numel(), {each: self._sizes.shape(each) for each in block.parameters()}
        if any(tokens in shape for shape in shapes.values()):  # Activations would look like copies of weights.
            return
        saved, casts = measure_saved_bytes(block, forward, args, kwargs, shapes)
        boundary, self._measured_tokens = hidden.nbytes / tokens, planned
        block_bytes = saved / tokens + boundary
        self.blocks.activations = replace(self.blocks.activations, block=block_bytes, boundary=boundary, casts=casts)

    def _announce(self) -> None:
        """Report the checkpointing and streaming in use, when memory first runs short and when streaming changes."""
        stream = self._stream if self._stream is not None and self._stream.streamed_bytes else None
        streaming, blocks = stream.describe() if stream else "", len(self.blocks)
        if streaming == self._announced:
            return
        room, fewest = int(min(self._room, self._ceiling)), self.blocks.always_checkpointed
        count = self.blocks.count(self._longest_sample, room)
        if self._recipe.memory.budget is None:  # A budget checkpoints all blocks at first, and reports that itself.
            count = max(count, self._latest.checkpointed)
        means = []
        if count > fewest and not self._is_left_to_budget():
            tokens = self.blocks.activations.max_tokens(room, 0) if self._is_text else 0
            which = f"micro-batches of more than {tokens:,} tokens" if tokens else "micro-batches"
            means.append(
                f"{which} use activation checkpointing in as many of the {blocks} blocks as they need, which takes up "
                f"to about {RECOMPUTATION_COST:.0%} more time"
            )
        if stream is not None:
            means.append(f"{streaming}, which copies {format_bytes(2 * stream.streamed_bytes)} per micro-batch")
        if not means:
            return
        text = f"To fit into {format_bytes(self._capacity)}, {', and '.join(means)}."
        if stream is not None and is_gpu(self._device) and self._recipe.lora.rank and not self._recipe.quantization:
            text += " A 4-bit base (--set model.quantization=nf4) would be faster, but changes the result."
        self._announced = streaming
        self._notify(text)


def _resident_tensor_bytes() -> int:
    return process_bytes().get("RssAnon", 0) - PROCESS_BYTES


def make_fitter(
    state: TrainState, session: Callable[[], Session], notify: Callable[[str], object]
) -> MemoryFitter | None:
    """Return the run's `MemoryFitter`, or None for a script, model parallelism or multi-rank SyncBatchNorm."""
    if not isinstance(state.config, Recipe) or state.parallel is not None:
        return None
    if session().world_size > 1 and any(isinstance(each, nn.SyncBatchNorm) for each in state.model.modules()):
        return None
    return MemoryFitter(state, state.config, session, notify)
