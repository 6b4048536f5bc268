"""One worker's state between two runtimes: how far its loop has come (`LoopProgress`), and its tensors (`Replica`).

A replica is split into what all members share and what is its own:

    shared   the model, the optimizer, the second moments and the synchronizer's counters
    own      the error-feedback residuals, and the gradients of a hidden step whose exchange was interrupted

Under local steps, members have equal shared weights and outer momentum, and the model holds those weights for now.
The optimizer and the local weights are then the worker's own.

A returning worker starts from the snapshot and the journal that it still has, without writing to its run folder.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Container, Iterable, Mapping
from dataclasses import astuple, dataclass, field
from typing import Any

import torch
from torch import Tensor

from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.core.errors import CheckpointError
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import (
    SnapshotStatus,
    attach_tensors,
    detach_tensors,
    jsonstate,
    newest_good,
    read_shared,
    restore_training,
    training_tensors,
)
from trainingkit.recovery.journal import Step, cover, scan, slots
from trainingkit.recovery.journal.survey import journal_base
from trainingkit.recovery.pretrained import PRETRAINED
from trainingkit.recovery.reading import materialize, open_tensors, read_state
from trainingkit.recovery.training_state import unwrap_model
from trainingkit.sync.auto.auto_policy import ONE_HOST_LINK
from trainingkit.sync.auto.levels import Level, LevelSchedule
from trainingkit.sync.auto.policy_state import PolicyState
from trainingkit.sync.contract import ACCUMULATED, PERIOD, UNFINISHED, UNSENT, is_local_steps
from trainingkit.sync.every import parse_every
from trainingkit.sync.gradients.residuals import ResidualState, extract_residuals, on_host
from trainingkit.sync.local_steps.slices import (
    parse_key,
    select,
)
from trainingkit.sync.local_steps.state import merges_residuals
from trainingkit.sync.parameters import trainable_by_name
from trainingkit.sync.replay import GradientDecoder, apply_round
from trainingkit.sync.state import AGREED, GRADIENTS_KEY, SyncState
from trainingkit.trainer.checkpoint.backlog import Cursor, Entry, global_cursor
from trainingkit.trainer.checkpoint.optimizer_settings import (
    PARAMETERS,
    get_hyperparameters,
    probe,
    set_hyperparameters,
)
from trainingkit.trainer.checkpoint.rank_state import OPTIMIZER, RestoredState, restore_rank_state
from trainingkit.trainer.checkpoint.replay import apply_recorded, set_learning_rate
from trainingkit.trainer.membership.admission import StreamStart
from trainingkit.trainer.state.lr_schedule import adopt_schedule
from trainingkit.trainer.state.train_state import TrainState

FIRST_ROUND_WEIGHT = 2.0**40
"""The members' weight in the first round after `begin_streaming`. A mean with the joiner would halve their progress."""


@dataclass
class LoopProgress:
    """The step and data position from which a worker resumes after a membership change interrupts it.

    Attributes:
        step: The last completed step.
        position: The data position after that step, or at the start of the pass if that came later.
        results: The results of the operations since that step, such as evaluations. All members run the same ones.
        is_current: False for a worker that is new or was dropped, until it has the members' state.
    """

    step: int
    position: dict[str, Any]
    results: list[Any] = field(default_factory=list)
    is_current: bool = True

    def describe(self, state: TrainState) -> dict[str, Any]:
        """Return this progress record, together with the loop's state, as JSON values."""
        return {
            "step": self.step,
            "position": self.position,
            "results": self.results,
            "history": state.history.state_dict(),
            "precision": state.compute.state_dict(),
            "rate": state.rate.state_dict() if state.rate else None,
            "groups": list(get_hyperparameters(state.optimizer)),
            "lrs": [float(group["lr"]) for group in state.optimizer.param_groups],
            "trainable": [each.requires_grad for each in state.local_model.parameters()],
            "kept": state.kept.plain(),
            "obstacles": state.list_obstacles(),
            "ending": [state.stop_text, state.finished_early, state.rollback_step],
        }

    def follow(self, state: TrainState, leader_progress: Mapping[str, Any]) -> None:
        """Adopt the progress of the worker that is furthest ahead. At the same step, keep the local data position."""
        if not self.is_current or self.step != leader_progress["step"]:
            self.step = leader_progress["step"]
            self.position = leader_progress["position"]
            self.results = [] if self.is_current else list(leader_progress["results"])
            state.history.load_state_dict(leader_progress["history"])
        state.step = self.step
        state.stop_text, state.finished_early, state.rollback_step = leader_progress["ending"]
        state.load_obstacles(leader_progress["obstacles"])
        if state.compute.state_dict() != leader_progress["precision"]:
            state.compute.load_state_dict(leader_progress["precision"])
        if state.rate is not None and state.rate.state_dict() != leader_progress["rate"]:
            adopt_schedule(state.rate, leader_progress["rate"])
        set_hyperparameters(state.optimizer, leader_progress["groups"])
        for group, lr in zip(state.optimizer.param_groups, leader_progress["lrs"], strict=True):
            set_learning_rate(group, lr)
        for parameter, is_trainable in zip(state.local_model.parameters(), leader_progress["trainable"], strict=True):
            parameter.requires_grad_(is_trainable)


@dataclass(frozen=True)
class SharedState:
    """The tensors and JSON values that one worker can give to another.

    Args:
        outline: The JSON values, with the names of the tensors.
    """

    tensors: dict[str, Tensor]
    outline: dict[str, Any]

    @staticmethod
    def from_live_state(state: TrainState, sync_state: Mapping[str, Any], omitted: Container[str]) -> SharedState:
        """Return views (not copies) of the current training state, without the parameters named in `omitted`."""
        training, rest = training_tensors(state.local_model, state.optimizer)
        sync, sync_outline = detach_tensors(SyncState(sync_state).shared, "sync")
        in_global_model = sync_state[AGREED]["parameters"] if is_local_steps(sync_state) else ()
        tensors = {
            name: tensor.detach()
            for name, tensor in (training | sync).items()
            if not any(name.removeprefix("model/") in each for each in (omitted, in_global_model))
        }
        sync_text = jsonstate.dumps(sync_outline, where="sync")  # as text, so that a transfer keeps its placeholders
        outline = {"names": list(tensors), "training": rest, "sync": sync_text, "local_steps": bool(in_global_model)}
        return SharedState(tensors, outline)

    def common_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that must be equal on all members."""
        own = OPTIMIZER if self.outline["local_steps"] else ()
        return {name: tensor for name, tensor in self.tensors.items() if not name.startswith(own)}

    def digests(self) -> dict[str, str]:
        """Return the digest of each of the `common_tensors`."""
        return {name: tensor_digest(tensor) for name, tensor in self.common_tensors().items()}

    def missing_from(self, request: Mapping[str, Any], digests: Mapping[str, str]) -> dict[str, Tensor]:
        """Return the tensors that a worker lacks, given its `Replica.request` and the result of `digests`."""

        def is_missing(name: str) -> bool:
            if name in digests:
                return request["digests"].get(name) != digests[name]
            return not request["has_optimizer"]  # under local steps, the optimizer's tensors have no digests

        return {name: tensor for name, tensor in self.tensors.items() if is_missing(name)}


class Replica:
    """One worker's training state while its runtime is rebuilt. Holds the sync state, and updates `state` in place.

    Args:
        sync_state: The result of `Runtime.salvage`, or an empty dict for a new worker.
        omitted: The names of pretrained parameters that every host loads itself.
        has_optimizer: Whether the optimizer's state is that of this run.

    Attributes:
        landed: Under local steps, the number of rounds in the shared weights. It is -1 if the last step was hidden and
            could not be applied.
        received_bytes, replayed_steps: What bringing it up to date has taken so far.
        copied_bytes: The part of `received_bytes` that was copied as tensors while training waited.
    """

    def __init__(
        self, state: TrainState, sync_state: Mapping[str, Any], omitted: Container[str], *, has_optimizer: bool
    ) -> None:
        self.state = state
        self.omitted = omitted
        self.has_optimizer = has_optimizer
        self.landed: int = sync_state.get("landed", 0)
        self.received_bytes = 0
        self.copied_bytes = 0
        self.replayed_steps = 0
        local = on_host(sync_state.get("local", {}), copy=True)
        sync_state = on_host({key: value for key, value in sync_state.items() if key != "local"}, copy=False)
        self._shared = SyncState(sync_state).shared
        self._residuals = extract_residuals(sync_state.get(GRADIENTS_KEY, sync_state))
        self._update = extract_residuals(sync_state.get("update", {}))
        self._unsent = sync_state.get(UNSENT)
        self._accumulated = sync_state.get(ACCUMULATED)
        self._local: dict[str, Tensor] = local
        self._tokens: list[float] = [each["tokens"] for each in sync_state.get("fragments", ())]
        self._abandoned: dict[int, dict[str, Any]] = {
            each["fragment"]: each for each in sync_state.get("abandoned", ())
        }
        self.use_global_weights()

    @property
    def takes_local_steps(self) -> bool:
        """Whether this replica's sync state comes from training with local steps."""
        return is_local_steps(self._shared)

    @property
    def lacks_last_update(self) -> bool:
        """Whether the last step's update is missing, because its exchange was interrupted or is not due yet."""
        return UNFINISHED in self._shared or PERIOD in self._shared

    def shared(self) -> SharedState:
        """Return views of the training state that can be sent to other workers."""
        return SharedState.from_live_state(self.state, self._shared, self.omitted)

    def request(self) -> dict[str, Any]:
        """Return this replica's tensor digests, from which `SharedState.missing_from` finds the tensors to send."""
        return {"digests": self.shared().digests(), "has_optimizer": self.has_optimizer}

    def cursor(self) -> Cursor:
        """Return the position of this replica's state in the backlog of recent messages, for `Backlog.since`."""
        if self.takes_local_steps:
            keys = [key for fragment in self._shared["fragments"] for key in fragment["names"]]
            return global_cursor({key: select(self._shared[AGREED]["parameters"], key) for key in keys})
        behind = 1 + self._shared[UNFINISHED].get("age", 0) if UNFINISHED in self._shared else 0
        return self.state.step - behind, probe(self.state.optimizer).get(PARAMETERS)

    def use_global_weights(self) -> None:
        """Under local steps, load the shared weights into the model, so that it is equal on all members."""
        if not self.takes_local_steps:
            return
        parameters = dict(unwrap_model(self.state.local_model).named_parameters())
        for name, flat in self._shared[AGREED]["parameters"].items():
            parameters[name].detach().copy_(flat.view(parameters[name].shape))

    def begin_streaming(self, start: StreamStart, base: Mapping[str, Tensor], *, ranks: int) -> None:
        """Turn the state of one host's `ranks` into that of local steps whose shared weights are the older `base`."""
        trainable = trainable_by_name(unwrap_model(self.state.local_model))
        self._local = {name: each.detach().to("cpu", copy=True).reshape(-1) for name, each in trainable.items()}
        weights = {name: base.get(name, own).to(torch.float32, copy=True) for name, own in self._local.items()}
        self._tokens = [FIRST_ROUND_WEIGHT]
        schedule = LevelSchedule(Level.from_name(start.level))
        policy = {
            **PolicyState(schedule, unrecorded="a host has joined on a slow link").to_stored(),
            "ranks": ranks,
            "link": list(astuple(ONE_HOST_LINK)),
            "window": [start.step_s, 0.0],
            "code_scale": 1.0,
            "probed": ONE_HOST_LINK.bytes_per_s,
            "is_timed": True,
            "decided": True,
            "checked": False,
        }
        self._shared = {
            "spec": str(parse_every(start.level)),
            "steps": 0,
            "rounds": 0,
            "detached": False,
            "fragments": [{"names": list(weights), "tokens": 0.0, "since": 1, "flying": False, "weight": 0.0}],
            AGREED: {"parameters": weights, "momentum": {}, "mean": {}},
            GRADIENTS_KEY: {"steps": self._shared.get("steps", 0), "detached": False, "pilot": policy},
        }
        self.use_global_weights()

    def forget_own_work(self) -> None:
        """Discard this worker's residuals and unsynchronized local steps, because the others trained on without it."""
        self._residuals = ResidualState(own={}, answer={})
        self._update = ResidualState(own={}, answer={})
        self._local = {}
        self._tokens = []
        self._abandoned = {}
        self._unsent = None
        self._accumulated = None

    def replay(self, entries: Iterable[Entry | Step]) -> None:
        """Apply entries of a backlog, or steps of the journal."""
        model = unwrap_model(self.state.local_model)
        recorded = (
            each if isinstance(each, Step) or "fragment" in each else _BacklogStep.from_entry(each) for each in entries
        )
        for wire, group in itertools.groupby(recorded, key=_wire_format_and_ranks):
            decoder = None if wire is None else GradientDecoder(model, *wire, self._shared.get("moment", {}))
            for each in group:
                if isinstance(each, Step):
                    assert decoder is not None and wire is not None
                    self.forget_own_work()  # the residuals were sent with the step, and the new ones are lost
                    _, ranks = wire
                    apply_recorded(self.state, each, ranks, decoder)
                    self._shared["moment"] = decoder.moment
                    self.state.step = each.step
                    self._shared.pop(UNFINISHED, None)
                else:
                    recorded_round = each["wire"], each["fragment"], list(each["blobs"].values())
                    apply_round(model, self._shared[AGREED], *recorded_round, embeddings=each["embeddings"])
                    self._finish_abandoned_rounds({each["fragment"]})
                    self.landed += 1
                self.replayed_steps += 1
        self.use_global_weights()

    def load(self, outline: Mapping[str, Any], received: Mapping[str, Tensor]) -> None:
        """Load another worker's shared state. `received` holds only the tensors that differ from this worker's."""
        own = self.shared()
        previous = self._shared
        available = own.tensors | dict(received)
        tensors = {name: available[name] for name in outline["names"] if name in available}
        self._shared = attach_tensors(jsonstate.loads(outline["sync"], where="sync"), tensors)
        if self.takes_local_steps and self._shared["spec"] == previous.get("spec"):
            self._finish_abandoned_rounds({number for number in self._abandoned if self._has_moved(number, previous)})
        elif self.takes_local_steps or is_local_steps(previous) or own.tensors.keys() != tensors.keys():
            self.forget_own_work()
        if received or (not self.takes_local_steps and own.tensors.keys() != tensors.keys()):
            rest = outline["training"]
            omitted = set(self._shared.get(AGREED, {}).get("parameters", ()))
            if self.takes_local_steps and self.has_optimizer:
                rest = {**rest, "optimizer": own.outline["training"]["optimizer"]}
                tensors = {name: each for name, each in tensors.items() if not name.startswith(OPTIMIZER)}
                tensors |= {name: each for name, each in own.tensors.items() if name.startswith(OPTIMIZER)}
            omitted |= {
                name for name, _ in unwrap_model(self.state.local_model).named_parameters() if name in self.omitted
            }
            restore_training(self.state.local_model, self.state.optimizer, tensors, rest, omitted=omitted)
        self.has_optimizer = True
        self.use_global_weights()

    def sync_state(self, ranks: int, *, steps_ahead: int, as_local_steps: bool) -> dict[str, Any]:
        """Return the state for this worker's next synchronizer. The residuals of lost ranks are lost with them.

        Args:
            steps_ahead: The steps that the run has taken beyond the counters of the shared state.
            as_local_steps: Whether that synchronizer can load local steps. If not, it is a single process.
        """
        shared = self._shared
        gradients = {**shared.get(GRADIENTS_KEY, shared), **_fold_residuals(self._residuals, ranks)}
        if not self.takes_local_steps:
            if PERIOD in shared:
                gradients[ACCUMULATED] = self._accumulated
            if UNFINISHED in shared:
                gradients[UNSENT] = self._unsent
            return gradients
        update = _fold_residuals(self._update, ranks)
        agreed: dict[str, torch.Tensor] = shared[AGREED]["parameters"]
        local = {name: self._local.get(name, flat) for name, flat in agreed.items()}
        if ranks == 1 and merges_residuals(shared):  # Nothing will be sent, so they go straight into the weights.
            local |= {name: local[name] - residual for name, residual in update["own"].items()}
        if not as_local_steps:
            for name, parameter in unwrap_model(self.state.local_model).named_parameters():
                if name in local:
                    parameter.detach().copy_(local[name].view(parameter.shape))
            return gradients if GRADIENTS_KEY in shared else {}
        fragments = [
            {**each, "tokens": tokens, "since": each["since"] + steps_ahead, "flying": False, "decayed": []}
            for each, tokens in itertools.zip_longest(shared["fragments"], self._tokens, fillvalue=0.0)
            if isinstance(each, dict)
        ]
        own = {"fragments": fragments, "update": update, "local": local, "launched": {}}
        result = {**shared, **own, "steps": shared["steps"] + steps_ahead}
        if GRADIENTS_KEY in shared:
            result[GRADIENTS_KEY] = gradients
        return result

    def _finish_abandoned_rounds(self, fragments: set[int]) -> None:
        """Update the local weights for sync rounds that were interrupted here but applied by another worker."""
        for number in fragments & self._abandoned.keys():
            abandoned = self._abandoned.pop(number)
            self._tokens[number] = max(0.0, self._tokens[number] - abandoned["weight"])
            if not merges_residuals(self._shared):  # A sparse round has left most of the progress here.
                continue
            for key in self._shared["fragments"][number]["names"]:
                name, span = parse_key(key)
                local = self._local[name].float()
                since = local[span] - abandoned["launched"].get(key, local[span])
                local[span] = self._shared[AGREED]["parameters"][name][span] + since
                self._local[name] = local
                self._forget_sent_residuals(name, range(len(local))[span])

    def _forget_sent_residuals(self, name: str, elements: range) -> None:
        if name in self._update["own"]:
            self._update["own"][name][elements.start : elements.stop] = 0.0
        if pieces := self._update["answer"].get(name):
            self._update["answer"][name] = [(start, values) for start, values in pieces if start not in elements]

    def _has_moved(self, fragment: int, previous: Mapping[str, Any]) -> bool:
        """Return whether a fragment's shared weights differ from those in the `previous` shared state."""
        before = previous[AGREED]["parameters"]
        now = self._shared[AGREED]["parameters"]
        keys = self._shared["fragments"][fragment]["names"]
        return not all(torch.equal(select(before, key), select(now, key)) for key in keys)


def load_stored(empty: Replica, run: RunFolder) -> Replica:
    """Return a replica with the newest state in `run`, or `empty` if there is none.

    Any failure only makes the download larger, because the result is compared with the members' state.
    """
    replica = empty
    try:
        snapshot, _ = newest_good(run.snapshots)
        stored = _read_any_rank(snapshot) if snapshot else None
        if snapshot is None or stored is None:
            return empty
        restored, saved = stored
        state = empty.state
        omitted = read_shared(snapshot.path).get(PRETRAINED, {})
        restore_training(state.local_model, state.optimizer, restored.training, restored.rest, omitted=omitted)
        state.history.load_state_dict(saved)
        if state.rate is not None and saved["rate"] is not None:
            state.rate.load_state_dict(saved["rate"])
        state.step = snapshot.step
        replica = Replica(state, materialize(restored.sync), empty.omitted, has_optimizer=True)
        replica.forget_own_work()
        base = journal_base(snapshot.step, saved, snapshot.world_size or 1)
        if base is not None and not replica.takes_local_steps:
            replica.replay(cover(base, map(scan, slots(run.journal))).steps)
            replica.replayed_steps = 0
        LOG.info("loaded the state of step %d from %s", state.step, run.root)
    except Exception:
        LOG.warning("the state in %s could not be loaded, so it is downloaded instead", run.root, exc_info=True)
    return replica


def state_digest(digests: Mapping[str, str]) -> str:
    """Combine the per-tensor digests from `SharedState.digests` into one."""
    return combined_digest(f"{name}={digest}" for name, digest in sorted(digests.items()))


@dataclass(frozen=True)
class _BacklogStep(Step):
    """A step whose messages are in memory."""

    blobs: Mapping[str, Tensor]
    ranks: int

    @staticmethod
    def from_entry(entry: Entry) -> _BacklogStep:
        return _BacklogStep(entry["step"], 0, entry["numbers"], entry["shared"], {}, {}, entry["blobs"], entry["ranks"])

    def blob(self, name: str) -> bytes | None:
        return self.blobs[name].numpy().tobytes() if name in self.blobs else None


def _wire_format_and_ranks(recorded: Entry | Step) -> tuple[list[Any], int] | None:
    """Return the wire format and world size of a step of gradient exchange, or None for a sync round."""
    if isinstance(recorded, _BacklogStep):
        return recorded.shared["wire"], recorded.ranks
    if isinstance(recorded, Step):
        rows = {name.rpartition("/")[2] for each in recorded.entries.values() for name in each.blobs if "row/" in name}
        return recorded.shared["wire"], max(1, len(rows))
    return None


def _fold_residuals(residuals: ResidualState, ranks: int) -> dict[str, Any]:
    """Add the shard owner's residuals (`answer`) to this rank's (`own`), times `ranks` to offset the averaging."""
    own = dict(residuals["own"])
    for name, pieces in residuals["answer"].items():
        own[name] = torch.clone(own[name])
        for start, values in pieces:
            own[name][start : start + values.numel()].add_(values, alpha=ranks)
    return {"own": own, "answer": {}}


def _read_any_rank(snapshot: SnapshotStatus) -> tuple[RestoredState, dict[str, Any]] | None:
    """Read the state of the first rank whose own tensors are on this disk."""
    for rank in range(snapshot.world_size or 0):
        with contextlib.suppress(KeyError, CheckpointError):
            saved = read_state(snapshot.path, rank)
            return restore_rank_state(open_tensors(lambda: snapshot.path, rank=rank), saved, rank), saved
    return None
