"""The extra steps that streaming has needed in `trainingkit bench streaming`. `extra_steps` derives all others.

Do not edit the table. This command generates it: python -m trainingkit_lab.extra_steps benchmarks/results
"""

from __future__ import annotations

from typing import NamedTuple


class MeasuredSteps(NamedTuple):
    """The additional steps with which one level has reached DDP's result, as fractions of DDP's steps.

    Attributes:
        delay: The steps after which a message is applied.
        bits, reply_bits: The sizes of an upload and of a reply, per value and step.
        median: The figure of the median task.
        from_scratch, finetuning: That of the median task of each kind, or None if there was none.
        muon: That of a long run from scratch with Muon, or None. It counts toward no other field.
    """

    replicas: int
    delay: int
    bits: float
    reply_bits: float
    tasks: int
    seeds: int
    median: float
    from_scratch: float | None
    finetuning: float | None
    muon: float | None


MEASURED_STEPS = (
    MeasuredSteps(2, 1, 0.2197, 0.2197, 10, 3, 0.093, 0.093, 0.119, 0.052),
    MeasuredSteps(2, 3, 0.2197, 0.2197, 10, 3, 0.226, 0.226, 0.146, 0.074),
    MeasuredSteps(4, 1, 0.0708, 0.2197, 1, 3, 0.081, 0.081, None, None),
    MeasuredSteps(4, 3, 0.0708, 0.0708, 1, 3, 0.381, None, 0.381, None),
    MeasuredSteps(4, 3, 0.1255, 0.1255, 1, 3, 0.153, None, 0.153, None),
    MeasuredSteps(8, 1, 0.0708, 0.2197, 1, 3, 0.162, 0.162, None, None),
    MeasuredSteps(8, 3, 0.0708, 0.2197, 1, 1, 0.361, None, 0.361, None),
    MeasuredSteps(8, 3, 0.0708, 0.5078, 1, 3, 0.235, None, 0.235, None),
    MeasuredSteps(8, 3, 0.1255, 0.1255, 1, 1, 0.643, None, 0.643, None),
    MeasuredSteps(8, 3, 0.1255, 0.5078, 1, 1, 0.067, None, 0.067, None),
    MeasuredSteps(16, 3, 0.0627, 0.2539, 1, 3, 0.406, None, 0.406, None),
)
