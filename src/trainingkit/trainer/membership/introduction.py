"""What members tell a joining worker about the run, and what it checks before it downloads anything."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Mapping
from typing import Any

from trainingkit.cluster.channel import printable
from trainingkit.cluster.membership.roster import Member
from trainingkit.cluster.transfer import combined_digest
from trainingkit.codec import Codec
from trainingkit.config.recipe import Recipe
from trainingkit.core.files import write_atomic
from trainingkit.kernels.moments import warm as warm_moments
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.recovery.layout import published_paths
from trainingkit.recovery.pretrained import PRETRAINED, check_pretrained, pretrained_digests
from trainingkit.sync.auto.levels import PLAIN, START
from trainingkit.sync.build import EXEMPT_CODEC
from trainingkit.sync.every import parse_every, takes_local_steps
from trainingkit.sync.section import AUTO_CODEC, NO_CODEC
from trainingkit.sync.transport import codec_device
from trainingkit.trainer.callbacks.tracking import ID_FILE, stored_run_id
from trainingkit.trainer.loop.state import TrainState
from trainingkit.trainer.membership.transfer import tensor_bytes
from trainingkit.trainer.setup.agreement import compare_fingerprints, inputs_fingerprint, settings_fingerprint
from trainingkit.trainer.setup.runtime import Runtime
from trainingkit.trainer.setup.session import Session


def describe_run(state: TrainState, runtime: Runtime, pretrained: Mapping[str, str]) -> dict[str, Any]:
    """Return the donor's reply to "hello"."""
    return {
        "fingerprint": _fingerprint(state, runtime.session),
        "run": read_history(runtime.session.run).run,
        "rollbacks": len(read_history(runtime.session.run).rollbacks),
        "state_bytes": state_bytes(state),
        PRETRAINED: dict(pretrained),
    }


def state_bytes(state: TrainState) -> int:
    """Return the size of the trainable parameters and the optimizer's state, which grows in the first step."""
    trainable = [each for each in state.model.parameters() if each.requires_grad]
    return tensor_bytes([trainable, list(state.optimizer.state.values())])


def check_and_prepare(hello: Mapping[str, Any], donor: Member, state: TrainState, session: Session) -> None:
    """Compare this worker with the donor, then compile the codecs, for which the members would otherwise wait.

    Raises:
        ConfigError: If the settings, the model, the data or the run folder do not match.
        CheckpointError: If the pretrained weights differ, which are never sent.
    """
    run = session.joins or session.run
    history, has_snapshots = read_history(run), bool(published_paths(run.snapshots))
    own_run = (history.run or "none") if has_snapshots else ""
    # A folder with more rollbacks would take precedence over the members' folders.
    rollbacks = max(hello["rollbacks"], len(history.rollbacks) if has_snapshots else 0)
    compare_fingerprints(
        [printable(donor.host), socket.gethostname()],
        [
            {"run ID": hello["run"] or own_run, "rollbacks": hello["rollbacks"]} | hello["fingerprint"],
            {"run ID": own_run or hello["run"], "rollbacks": rollbacks} | _fingerprint(state, session),
        ],
    )
    check_pretrained(pretrained_digests(state.model), hello[PRETRAINED])
    section = state.config.sync
    codec = parse_every(section.codec).codec if takes_local_steps(section.codec) else section.codec
    if codec not in (None, NO_CODEC, PLAIN):
        device = codec_device(state.model, section.residuals)
        for name in (START if codec == AUTO_CODEC else codec, EXEMPT_CODEC):
            Codec(name).warm(session.tuner, device)
        if section.normalise or codec == AUTO_CODEC:
            warm_moments(device)


def share_tracker_id(runtime: Runtime, *, has_trackers: bool) -> None:
    """Store rank 0's ID in trackers on every disk, so that any worker can take them over. All ranks call this."""
    session = runtime.session
    own = stored_run_id(session.run.root) if session.rank == 0 and has_trackers else ""
    store_tracker_id(session, runtime.collectives.gather(own, doing="starting the run")[0])


def read_tracker_id(session: Session) -> str:
    """Return the run's ID in trackers, or "" if it has none."""
    with contextlib.suppress(OSError, ValueError):
        return (session.run.root / ID_FILE).read_text(encoding="ascii")
    return ""


def store_tracker_id(session: Session, run_id: str) -> None:
    """Write the run's ID in trackers, unless it is empty."""
    if run_id and session.disks.is_leader and run_id != read_tracker_id(session):
        with contextlib.suppress(OSError):
            write_atomic(session.run.root / ID_FILE, run_id.encode())


def _fingerprint(state: TrainState, session: Session) -> dict[str, Any]:
    config = state.config
    fingerprint = settings_fingerprint(config)
    if isinstance(config, Recipe) and state.data is not None:
        fingerprint |= inputs_fingerprint(config, state.data)
        if config.run.epochs is not None:
            fingerprint.pop("run.steps", None)  # it follows the number of workers
    layouts = (f"{name}{list(p.shape)}{p.dtype}{p.requires_grad}" for name, p in state.model.named_parameters())
    return fingerprint | {
        "device": session.device.type,
        "optimizer": type(state.optimizer).__name__,
        "the model's parameters": combined_digest(layouts),
    }
