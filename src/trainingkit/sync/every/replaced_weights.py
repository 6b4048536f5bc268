"""Detect weights that a script replaces between local steps, such as a loaded checkpoint, and give them to all ranks.

A sample of each parameter is compared with its value after the last step. Changes on the scale of an optimizer step
(clamping, masking, manual weight decay) count as training, and sync rounds average them as usual.

Usually every rank has loaded the same checkpoint, so only digests are sent. Otherwise the lowest rank that replaced a
parameter sends it once.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.transfer import send_tensors, tensor_digest
from trainingkit.core.logging import LOG
from trainingkit.sync.every.bucket import ModelBucket
from trainingkit.sync.every.fragment import Fragment

SAMPLE = 64
"""Number of evenly spaced elements compared per parameter."""

REPLACED_FACTOR = 10.0
"""A parameter counts as replaced if it moved this many times further than in its largest optimizer step."""


class ReplacementDetector:
    """Keeps a sample of the weights between steps, to detect replaced parameters.

    After the first step, parameters that `optimizer` does not hold are ignored, because another optimizer may update
    them.
    """

    def __init__(self, named: Mapping[str, nn.Parameter], optimizer: Optimizer) -> None:
        self._named = named
        self._optimizer = optimizer
        self._index = {id(parameter): index for index, parameter in enumerate(named.values())}
        counts = [_sample(parameter).numel() for parameter in named.values()]
        self._seen = self._samples()
        device = self._seen.device
        self._counts = torch.tensor(counts, device=device)
        self._owner = torch.repeat_interleave(torch.arange(len(counts)), torch.tensor(counts)).to(device)
        self._largest_step = torch.zeros(len(counts), dtype=torch.float32, device=device)
        self._begun = False

    def remember(self) -> None:
        """Take the current weights as the reference."""
        self._seen = self._samples()

    def after_step(self) -> None:
        """Record the size of the optimizer step taken since the last call of `detect_replaced`."""
        now = self._samples()
        self._largest_step = torch.maximum(self._largest_step, self._measure_changes(now).nan_to_num(0.0, 0.0, 0.0))
        self._seen, self._begun = now, True

    def detect_replaced(self) -> set[str]:
        """Return the names of replaced parameters, and take the current weights as the reference."""
        now = self._samples()
        if _same_bits(now, self._seen):
            return set()
        far = self._measure_changes(now) > REPLACED_FACTOR * self._largest_step
        self._seen = now
        held = {id(parameter) for group in self._optimizer.param_groups for parameter in group["params"]}
        return {
            name
            for (name, parameter), moved in zip(self._named.items(), far.tolist(), strict=True)
            if moved and (id(parameter) in held or not self._begun)
        }

    def is_touched(self, parameter: nn.Parameter) -> bool:
        """Return whether the script has changed a parameter at all since the last step."""
        index = self._index[id(parameter)]
        seen = self._seen[self._owner == index]
        return not _same_bits(_sample(parameter).float(), seen)

    def _samples(self) -> torch.Tensor:
        """Return the samples of all parameters as one flat fp32 tensor."""
        return torch.cat([_sample(parameter).float() for parameter in self._named.values()])

    def _measure_changes(self, now: torch.Tensor) -> torch.Tensor:
        """Return each parameter's mean absolute difference from the reference."""
        total = torch.zeros_like(self._largest_step).index_add_(0, self._owner, (now - self._seen).abs())
        return total / self._counts


def _sample(parameter: nn.Parameter) -> torch.Tensor:
    """Return a view of evenly spaced elements in storage order."""
    elements = parameter.numel()
    count = min(SAMPLE, elements)
    return parameter.detach().as_strided((count,), (max(1, elements // SAMPLE),))


def _same_bits(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Compare two fp32 tensors bitwise, so that NaN equals NaN."""
    return torch.equal(one.view(torch.int32), other.view(torch.int32))


def align_replaced(fragment: Fragment, group: dist.ProcessGroup) -> int:
    """Give all ranks the weights that any of them replaced, and return the number of bytes that this rank sent.

    All ranks must call this, while the fragment has no round in flight.
    """
    places = {name: (bucket, span) for bucket in fragment.buckets for name, span in bucket.spans.items()}
    digests = {name: tensor_digest(bucket.global_weights[span]) for name, (bucket, span) in places.items()}
    reports = all_gather_json({"replaced": sorted(fragment.replaced), "digests": digests}, group)
    fragment.replaced.clear()
    differing = {name for name in places if any(report["digests"][name] != digests[name] for report in reports)}
    sent_bytes = 0
    for source, report in enumerate(reports):
        if names := [name for name in report["replaced"] if name in differing]:
            differing.difference_update(names)
            sent_bytes += _send({name: places[name] for name in names}, source, group)
    return sent_bytes


def _send(places: Mapping[str, tuple[ModelBucket, slice]], source: int, group: dist.ProcessGroup) -> int:
    """Copy global weights and their outer momentum from `source`, and shift the local weights by the same amount."""
    if group.rank() == 0:
        LOG.warning(
            "The script replaced %d parameters with values that differ between ranks. All ranks now use those of "
            "rank %d.",
            len(places),
            source,
        )
    before = {name: bucket.global_weights[span].clone() for name, (bucket, span) in places.items()}
    tensors = [
        flat[span]
        for bucket, span in places.values()
        for flat in (bucket.global_weights, bucket.momentum)
        if flat is not None
    ]
    n_bytes = send_tensors(tensors, group, source=source, label="Copying loaded weights")
    if group.rank() == source:
        return n_bytes
    for name, (bucket, span) in places.items():
        bucket.follow(name, bucket.global_weights[span] - before[name])
    return 0
