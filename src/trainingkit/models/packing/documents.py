"""Keep attention within the documents of windows that are cut from running text.

A document ends with a known token. The model's stack of layers gets positions that restart after it, and the packed
attention of `attention.py` treats each document as a sample. All tensors keep the shape of the batch, and the
boundaries are found in the host's copy of the tokens, so that no step waits for a GPU.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from trainingkit.compat.transformers import attention_implementation
from trainingkit.core.errors import is_out_of_memory
from trainingkit.core.logging import LOG
from trainingkit.device import host_values
from trainingkit.models.forward_wrappers import Forward, Slot, unwrap_forward, wrap_forward
from trainingkit.models.packing import TOLERANCE, packing_obstacle
from trainingkit.models.packing.attention import NotPackableError, Segments, VarlenSupport, register_packed_attention
from trainingkit.models.packing.layout import PackedLayout
from trainingkit.models.packing.stack import attention_configs, find_stacks, rotary_limit, set_attention
from trainingkit.models.parameters import eval_mode

TRIAL_WIDTH = 11
TRIAL_ENDS = ((3, 8), (0,))
"""The positions at which documents end in each row of the check."""

_ATTRIBUTE = "_trainingkit_documents"
_OWN_LAYOUT_INPUTS = ("attention_mask", "position_ids", "past_key_values")


class DocumentLayout(PackedLayout):
    """The documents of a batch [rows, width], as the samples of its flattened tokens. A row's end also ends a document.

    Time and memory are linear in the tokens, however many documents there are.

    Attributes:
        lengths: The number of tokens in each document.
        positions: Each token's position in its document, [rows, width].
    """

    def __init__(self, tokens: np.ndarray, end_id: int, device: torch.device) -> None:
        is_last = tokens == end_id
        is_last[:, -1] = True
        ends = np.flatnonzero(is_last) + 1
        self.device = device
        self.lengths = self.own_lengths = np.diff(ends, prepend=0)
        self._starts = ends - self.lengths
        self.batch_indices = np.arange(tokens.size)
        self.positions = (self.batch_indices - np.repeat(self._starts, self.lengths)).reshape(tokens.shape)

    def regroup(self, groups: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
        """Return the gather indices from the tokens to padded groups of documents, and those of the inverse."""
        group_starts = np.empty_like(self._starts)
        blocks = []
        offset = 0
        for documents in groups:
            lengths = self.lengths[documents, None]
            longest = int(lengths.max())
            # The padding repeats a document's last token.
            blocks.append((self._starts[documents, None] + np.minimum(np.arange(longest), lengths - 1)).ravel())
            group_starts[documents] = offset + longest * np.arange(len(documents))
            offset += longest * len(documents)
        return np.concatenate(blocks), np.repeat(group_starts, self.lengths) + self.positions.ravel()


class DocumentAttention:
    """Wraps a decoder's stack of layers. Calls with their own mask, positions or cache, such as generation, pass.

    Attributes:
        end_id: The token that ends a document.
        varlen: Where attention may use the variable-length kernel.
    """

    def __init__(self, model: Any, end_id: int) -> None:
        self.end_id = end_id
        self.varlen = VarlenSupport()
        self._base_attention = attention_implementation(model.config.get_text_config())
        self._configs = attention_configs(model)
        self._stacks = [stack for stack, _ in find_stacks(model)]
        set_attention(self._configs, register_packed_attention(self._base_attention))
        for stack in self._stacks:
            names = list(inspect.signature(stack.forward).parameters)
            wrap_forward(stack, Slot.PACKING, partial(self._run_stack, names))

    def remove(self) -> None:
        """Restore the model."""
        set_attention(self._configs, self._base_attention)
        for stack in self._stacks:
            unwrap_forward(stack, Slot.PACKING)

    def _run_stack(self, names: list[str], forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        inputs = {**dict(zip(names, args, strict=False)), **kwargs}
        tokens = inputs.get("input_ids")
        if (
            tokens is None
            or inputs.get("use_cache")
            or any(inputs.get(name) is not None for name in _OWN_LAYOUT_INPUTS)
        ):
            return forward(*args, **kwargs)
        layout = DocumentLayout(host_values(tokens).numpy(), self.end_id, tokens.device)
        inputs["position_ids"] = layout.index(layout.positions)
        inputs["attention_mask"] = Segments(layout, layout, self.varlen).as_mask(rows=len(tokens))
        if "use_cache" in names:
            inputs["use_cache"] = False
        return forward(**inputs)


def document_attention(model: nn.Module) -> DocumentAttention | None:
    """Return the object that keeps this model's attention within documents, if it has one."""
    return next((vars(each)[_ATTRIBUTE] for each in model.modules() if _ATTRIBUTE in vars(each)), None)


def attend_within_documents(
    model: Any,
    end_id: int,
    seq_len: int,
    *,
    in_fp32: Callable[[], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext,
) -> str:
    """Make a causal transformers model compute each document of a window as if it were alone.

    Args:
        in_fp32: Returns a context in which the model computes in fp32.

    Returns:
        "", or the reason why the model cannot do that. It is then left unchanged.
    """
    if reason := packing_obstacle(model):
        return reason
    if seq_len > min(map(rotary_limit, model.modules())):
        return "its rotary frequencies would depend on the longest document of a batch"
    device = model.get_input_embeddings().weight.device
    attention = DocumentAttention(model, end_id)
    with eval_mode(model), torch.no_grad(), torch.random.fork_rng([device] if device.type == "cuda" else []), in_fp32():
        reason = _mismatch(model, end_id, device)
    if reason:
        attention.remove()
    else:
        vars(model)[_ATTRIBUTE] = attention
    return reason


def _trial_tokens(end_id: int) -> Tensor:
    """Return rows of several documents. Their tokens are the lowest ids, which every vocabulary has."""
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(3, 16, (len(TRIAL_ENDS), TRIAL_WIDTH), generator=generator, device="cpu")
    tokens[tokens == end_id] = 2
    for row, ends in zip(tokens, TRIAL_ENDS, strict=True):
        row[list(ends)] = end_id
    return tokens


def _logits(model: Any, **inputs: Tensor) -> Tensor:
    return model(**inputs, use_cache=False).logits.flatten(0, 1).float()


def _mismatch(model: Any, end_id: int, device: torch.device) -> str:
    """Return why the wrapped model does not give rows of documents the logits of the separate documents, or ""."""
    tokens = _trial_tokens(end_id)
    lengths = DocumentLayout(tokens.numpy(), end_id, device).lengths
    tokens = tokens.to(device)
    # One padded batch reads the weights only once. Its mask also makes the wrapper pass it on.
    separate = pad_sequence(list(tokens.flatten().split(lengths.tolist())), batch_first=True)
    mask = torch.from_numpy(np.arange(lengths.max()) < lengths[:, None]).to(device)
    try:
        expected = _logits(model, input_ids=separate, attention_mask=mask.long())[mask.flatten()]
        actual = _logits(model, input_ids=tokens)
    except NotPackableError as error:
        return str(error)
    except Exception as error:  # A model that inspects the packed mask can raise anything.
        if is_out_of_memory(error):
            raise
        LOG.info("The model cannot run packed documents.", exc_info=True)
        return "its code cannot run packed documents"
    is_close = (actual - expected).norm(dim=-1) <= TOLERANCE * expected.norm(dim=-1).max()
    return "" if is_close.all() else "packed documents give other results than separate ones"
