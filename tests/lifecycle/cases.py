"""The dimensions of the life-cycle test, and the combinations of their values that can run."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from trainingkit.config.rules import RULES, Status
from trainingkit.config.rules import Feature as F

STEPS = 4
RESUME_STEP = 3
"""The step of the snapshot to resume from. It lies between two sync rounds of `every(2)`."""
GLOBAL_BATCH = 8
PIPELINE_MICRO_BATCHES = 2
MAX_RANKS = 4

DIMENSIONS: dict[str, dict[str, tuple[F, ...]]] = {
    "entry": {"recipe": (F.PACKING, F.FUSED), "attach": (F.ATTACH,), "compress": (F.COMPRESS,)},
    "family": {"tied": (F.TIED,), "vision": (), "encoder": (F.TIED,), "moe": ()},
    "mesh": {
        "single": (),
        "replicas": (),
        "shard": (F.SHARD,),
        "tensor": (F.TENSOR,),
        "pipeline": (F.PIPELINE,),
        "zbv": (F.PIPELINE, F.ZBV),
        "expert": (F.SHARD, F.EXPERT),
        "shard_tensor": (F.SHARD, F.TENSOR),
        "shard_pipeline": (F.SHARD, F.PIPELINE),
    },
    "adapter": {"all_weights": (), "lora": (F.LORA,)},
    "codec": {"no_codec": (), "int4": (F.CODEC,), "local_steps": (F.LOCAL_STEPS,), "auto_codec": (F.AUTO_CODEC,)},
    "precision": {"fp32": (), "bf16": (F.BF16,), "fp16": (F.FP16,), "fp8": (F.FP8,)},
    "weights": {"fp32_weights": (), "bf16_weights": (F.BF16_WEIGHTS,)},
    "optimizer": {"sgd": (), "adamw": (), "muon": (F.MUON,), "adamw_8bit": (F.SMALL_STATES,)},
    "balance": {"equal": (), "shares": (F.FIXED_BALANCE,), "auto_balance": (F.AUTO_BALANCE,)},
    "recompute": {
        "no_recompute": (),
        "recompute": (F.RECOMPUTE,),
        "selective": (F.RECOMPUTE, F.SELECTIVE),
        "budget": (F.BUDGET,),
    },
    "compile": {"eager": (), "compiled": (F.COMPILE,)},
    "padding": {"unpadded": (), "padded": (), "ragged": ()},
    "accumulation": {"one_batch": (), "accumulate": (F.ACCUMULATE,)},
    "disks": {"shared_disk": (), "two_disks": ()},
}
"""The values of each dimension, with the features that they use. Names are unique, and the default comes first."""
DIMENSION_OF = {value: name for name, values in DIMENSIONS.items() for value in values}

LOSSY = frozenset(("int4", "local_steps", "auto_codec", "bf16", "fp16", "fp8", "bf16_weights", "adamw_8bit"))
CODECS = {
    "no_codec": "none",
    "int4": "all|int4(block=64)",
    "local_steps": "every(2)|all|int4(block=64)",
    "auto_codec": "auto",
}
STREAM_CODEC = "stream(2)"
SHARES = [3, 1]
CLIP_NORM = 1.0

# A large eps keeps AdamW from turning the rounding error of a zero gradient into a full-size update. Each Newton-Schulz
# iteration of Muon multiplies that error, and a codec's, by 3.4, so there is only one, in fp32.
_ADAMW = {"lr": 1e-2, "beta1": 0.9, "beta2": 0.95, "eps": 1e-2, "weight_decay": 0.1}
OPTIMIZERS: dict[str, dict[str, Any]] = {
    "sgd": {"kind": "sgd", "lr": 0.2, "momentum": 0.9, "weight_decay": 1e-3},
    "adamw": {"kind": "adamw", **_ADAMW},
    "adamw_8bit": {"kind": "adamw", **_ADAMW, "states": "8bit"},
    "muon": {"kind": "muon", **_ADAMW, "muon_lr": 0.02, "momentum": 0.9, "ns_steps": 1, "ns_form": "gram"},
}

_MESHES = DIMENSIONS["mesh"].keys()
_AXES = {F.SHARD: "shard", F.TENSOR: "tensor", F.PIPELINE: "pipeline", F.EXPERT: "expert"}
_NOT_APPLICABLE = {
    "attach": {*(_MESHES - {"single", "replicas"}), "selective"},
    "compress": {*(_MESHES - {"replicas", "shard"}), "selective", "budget", "fp8", "bf16_weights", "auto_balance"},
    "single": {"int4", "local_steps", "auto_codec", "shares", "auto_balance", "two_disks"},
    "expert": {"tied", "encoder", "vision"},
    "vision": {"ragged"},
}
"""Pairs that cannot be expressed: an entry point lacks the setting, or there is nothing for it to act on."""
_REFUSALS = [rule for rule in RULES if rule.status is Status.REFUSED]


class Case(NamedTuple):
    """Describes one test configuration. Each field holds a value of the `DIMENSIONS` entry of the same name."""

    entry: str
    family: str
    mesh: str
    adapter: str
    codec: str
    precision: str
    weights: str
    optimizer: str
    balance: str
    recompute: str
    compile: str
    padding: str
    accumulation: str
    disks: str

    frozen = "auto"
    streams = False

    def __str__(self) -> str:
        return "-".join([*self[:3], *(value for value in self[3:] if value not in DEFAULT)])

    def using(self, *values: str) -> Case:
        """Return a copy with these values."""
        return self._replace(**{DIMENSION_OF[value]: value for value in values})

    @property
    def sync_codec(self) -> str:
        return STREAM_CODEC if self.streams else CODECS[self.codec]

    @property
    def lossless(self) -> bool:
        return LOSSY.isdisjoint(self)

    @property
    def axes(self) -> dict[str, int]:
        """Return the degree of each model-parallel axis that the case uses."""
        return {_AXES[feature]: 2 for feature in DIMENSIONS["mesh"][self.mesh] if feature in _AXES}

    @property
    def replicas(self) -> int:
        """Return the number of model replicas."""
        exchanges = self.mesh == "replicas" or self.codec != "no_codec" or self.entry == "compress"
        return 2 if exchanges and self.mesh != "single" else 1

    @property
    def data_ranks(self) -> int:
        """Return the number of ranks that read different samples."""
        return self.replicas * self.axes.get("shard", 1)

    @property
    def ranks(self) -> int:
        return self.replicas * math.prod(degree for axis, degree in self.axes.items() if axis != "expert")

    @property
    def accumulate(self) -> int:
        """Return the number of gradient accumulation steps."""
        return 2 if self.accumulation == "accumulate" else 1

    @property
    def batch_size(self) -> int:
        return GLOBAL_BATCH // self.data_ranks // self.accumulate

    @property
    def blocks(self) -> int:
        """The depth of the model. A pipeline needs enough blocks to divide them unequally."""
        return (8 if self.mesh == "zbv" and self.balance == "shares" else 4) if "pipeline" in self.axes else 2

    def features(self) -> set[F]:
        """Return the features that the compatibility rules see. They exclude what a script does by itself."""
        used = {feature for value in self for feature in DIMENSIONS[DIMENSION_OF[value]][value]}
        if self.entry != "recipe":
            used -= {F.LORA, F.MUON, F.SMALL_STATES, F.RECOMPUTE, F.COMPILE}
        if self.entry == "compress":
            used -= {F.BF16, F.FP16, F.ACCUMULATE}
        if self.axes and self.replicas == 1:
            used |= {F.SINGLE_REPLICA, F.SINGLE_SPLIT_REPLICA}
        return used - {F.AUTO_BALANCE} if self.data_ranks == 1 else used

    def is_applicable(self) -> bool:
        """Return whether the case can be set up, whatever the compatibility table says."""
        conflict = any(value in self and not others.isdisjoint(self) for value, others in _NOT_APPLICABLE.items())
        if {"compress", "shard", "adamw_8bit"}.issubset(self):  # `small_states` takes no sharded parameters
            return False
        # The cases give each rank or stage a share. `parallel/test_replica_shares.py` covers shares of split replicas.
        if self.balance == "shares" and self.replicas > 1 and self.axes and "pipeline" not in self.axes:
            return False
        # Only a budget that is tight on one rank tests this pair; see `parallel/test_tensor_runs.py`.
        if self.recompute == "budget" and "tensor" in self.axes:
            return False
        return not conflict and self.ranks <= MAX_RANKS

    def is_allowed(self) -> bool:
        """Return whether the case can be set up and no rule refuses it."""
        if not self.is_applicable():
            return False
        used = self.features()
        return not any(rule.matches(used) for rule in _REFUSALS)


class Int8Case(Case):
    """A case whose frozen weights multiply in int8, which needs a recipe with LoRA."""

    frozen = "int8"
    lossless = False

    def features(self) -> set[F]:
        return super().features() | {F.INT8}


class StreamedCase(Case):
    """A case whose local steps stream."""

    @property
    def streams(self) -> bool:
        return self.codec == "local_steps"

    def __str__(self) -> str:
        return super().__str__().replace("local_steps", "stream")

    def features(self) -> set[F]:
        return super().features() | {F.STREAM} if self.streams else super().features()


class ContextCase(Case):
    """A case whose shard ranks split the tokens of one batch, instead of reading their own."""

    @property
    def axes(self) -> dict[str, int]:
        return {"context" if axis == "shard" else axis: degree for axis, degree in super().axes.items()}

    def __str__(self) -> str:
        return super().__str__().replace("-shard", "-context").replace("-expert", "-context_expert")

    def features(self) -> set[F]:
        return {F.CONTEXT if feature is F.SHARD else feature for feature in super().features()}


DEFAULT = Case(**{name: next(iter(values)) for name, values in DIMENSIONS.items()})
