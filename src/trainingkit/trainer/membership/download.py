"""Bring a joining worker nearly up to date while the members keep training.

The joiner and one member, its donor, form a Gloo group of their own, which the donor serves from a background thread:

    hello      the donor's settings and inputs, which the joiner compares with its own before it downloads anything
    messages   the backlog since the joiner's state, if it exists and is smaller than the state
    probe      filler bytes that measure the link, and the rate at which the backlog grows
    state      the tensors that differ, from a copy that the donor's training thread takes between two steps

The joiner asks for messages until it is a few steps behind. `merge` closes that gap when it is admitted. If the
run produces messages faster than the link can deliver them, a copy would be outdated on arrival, so none is requested.
"""

from __future__ import annotations

import contextlib
import math
import queue
import socket
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any

import torch
import torch.distributed as dist

from trainingkit.cluster.backends import required_versions
from trainingkit.cluster.channel import printable
from trainingkit.cluster.machine import available_memory
from trainingkit.cluster.membership.membership import Membership, own_store
from trainingkit.cluster.membership.roster import Member, Status
from trainingkit.cluster.network import Address, connect_detached_group, connect_store
from trainingkit.cluster.transfer import combined_digest
from trainingkit.codec import Codec
from trainingkit.codec.loading import load_kernels
from trainingkit.compat.distributed import PrefixStore, Store
from trainingkit.config.recipe import Recipe
from trainingkit.core.errors import PeerLost
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import LOG
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.recovery.layout import published_paths
from trainingkit.recovery.pretrained import PRETRAINED, check_pretrained, pretrained_digests
from trainingkit.sync.auto.levels import PLAIN
from trainingkit.sync.every import parse_every, takes_local_steps
from trainingkit.sync.gradients.residuals import on_host
from trainingkit.sync.section import AUTO_CODEC, NO_CODEC
from trainingkit.sync.transport import EXEMPT_CODEC, codec_device
from trainingkit.trainer.callbacks.recording import TRACKER_ID_FILE, stored_run_id
from trainingkit.trainer.checkpoint.backlog import Backlog, tensor_bytes
from trainingkit.trainer.loop.runtime import Runtime
from trainingkit.trainer.membership.regroup import CONNECT_S, catch_up, send_value
from trainingkit.trainer.membership.replica import LoopProgress, Replica, SharedState
from trainingkit.trainer.session.agreement import compare_fingerprints, inputs_fingerprint, settings_fingerprint
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.train_state import TrainState

DONOR, JOINER = 0, 1
MAX_STEPS_BEHIND = 2
"""A joiner asks to be admitted once a reply has at most this many entries, or no fewer than the one before."""
MAX_COPY_MEMORY_SHARE = 0.5
"""The donor copies its state only if that takes at most this share of its host's available memory."""
MIN_PROBED_STATE_BYTES = 16 << 20
"""A smaller state is downloaded without a probe, which would measure little but latency."""
PROBE_DIVISOR, MAX_PROBE_BYTES = 32, 256 << 20
"""A probe is this fraction of the state, up to a limit."""
MAX_MESSAGE_SHARE = 2 / 3
"""The share of the link above which replay cannot catch up, because the donor also sends its own gradients."""

_StateCopy = tuple[SharedState, dict[str, Any]]


class Donor:
    """Runs on a training worker, and sends the training state to workers that are joining the run.

    Attributes:
        hello: The reply to "hello". Its `state_bytes` is the size of the shared state.
    """

    def __init__(self, backlog: Backlog, *, timeout_s: float) -> None:
        self.hello: dict[str, Any] = {}
        self._backlog = backlog
        self._timeout_s = timeout_s
        self._pending_copies: queue.SimpleQueue[Future[_StateCopy | None]] = queue.SimpleQueue()

    def start(self, joiner: Status) -> None:
        """Serve one download in a new thread."""
        threading.Thread(target=self._serve, args=(joiner,), name="donor", daemon=True).start()

    def between_steps(self, views: Callable[[], _StateCopy]) -> None:
        """Copy the training state if a download is waiting. `views` returns that state and the loop's progress."""
        if self._pending_copies.empty():
            return
        shared, loop = views()
        fits = tensor_bytes(shared.tensors) <= MAX_COPY_MEMORY_SHARE * available_memory()
        copy = (SharedState(on_host(shared.tensors, copy=True), shared.outline), loop) if fits else None
        while not self._pending_copies.empty():
            self._pending_copies.get().set_result(copy)

    def _serve(self, joiner: Status) -> None:
        member = joiner.member
        self._backlog.downloads[member.id] = 2 * self.hello["state_bytes"]
        try:
            store = connect_store(Address(member.ip, member.store_port), timeout_s=CONNECT_S)
            group = _connect(store, member, joiner.request, DONOR, self._timeout_s)
            while (request := send_value(None, group, source=JOINER, allow_tensors=False)) is not None:
                send_value(self._reply_to(request), group, source=DONOR, label=f"Sending the state to {member.host}")
        except Exception as error:
            LOG.warning("the download of %s has ended: %s", member.host, error)
        finally:
            self._backlog.downloads.pop(member.id, None)

    def _reply_to(self, request: Mapping[str, Any]) -> Any:
        if request["kind"] == "hello":
            return self.hello
        if request["kind"] == "messages":
            return self._backlog.since(request["cursor"], max_bytes=self.hello["state_bytes"])
        if request["kind"] == "probe":
            filler = torch.zeros(min(MAX_PROBE_BYTES, self.hello["state_bytes"] // PROBE_DIVISOR), dtype=torch.uint8)
            return {"filler": filler, "bytes_per_s": self._backlog.bytes_per_s()}
        copied: Future[_StateCopy | None] = Future()
        self._pending_copies.put(copied)
        if (copy := copied.result(self._timeout_s)) is None:
            return None
        shared, loop = copy
        return {"outline": shared.outline, "tensors": shared.missing_from(request, shared.digests()), "loop": loop}


class Download:
    """A joining worker's connection to the worker that sends it the state. Methods raise PeerLost if that one fails."""

    def __init__(self, membership: Membership, donor: Member, *, timeout_s: float) -> None:
        own = membership.member
        self._label = f"Downloading the state from {donor.host}"
        try:
            self._group = _connect(own_store(own.ip), own, membership.request_download(donor), JOINER, timeout_s)
        except RuntimeError as error:
            raise PeerLost(
                f"{donor.host} did not connect to this host for the download.",
                found=str(error).partition("\n")[0],
                next_step="Allow all TCP ports between the hosts, and check the link with `trainingkit doctor`.",
            ) from error

    def hello(self) -> dict[str, Any]:
        """Return the sending worker's description of the run: its settings, inputs and state size."""
        return self._request({"kind": "hello"})

    def can_catch_up(self, state_bytes: int) -> bool:
        """Return whether the link is fast enough to replay the steps that the run takes during a download."""
        if state_bytes < MIN_PROBED_STATE_BYTES:
            return True
        began_s = time.monotonic()
        probe = self._request({"kind": "probe"})
        link_bytes_per_s = probe["filler"].nbytes / (time.monotonic() - began_s)
        return probe["bytes_per_s"] < MAX_MESSAGE_SHARE * link_bytes_per_s

    def update(self, replica: Replica, progress: LoopProgress) -> None:
        """Download messages or tensors until `replica` is as close to the members' state as it can get."""
        has_copied, before = False, math.inf
        while True:
            entries = self._request({"kind": "messages", "cursor": replica.cursor()}) if replica.has_optimizer else None
            if entries is not None and catch_up(replica, entries):
                if len(entries) <= MAX_STEPS_BEHIND or len(entries) >= before:
                    break
                before = len(entries)
                continue
            copy = None if has_copied else self._request({"kind": "state", **replica.request()})
            if copy is None:
                break
            replica.load(copy["outline"], copy["tensors"])
            replica.received_bytes += tensor_bytes(copy["tensors"])
            progress.follow(replica.state, copy["loop"])
            has_copied, before = True, math.inf

    def close(self) -> None:
        """Tell the donor that the download is over."""
        send_value(None, self._group, source=JOINER)

    def _request(self, request: Mapping[str, Any]) -> Any:
        send_value(request, self._group, source=JOINER)
        return send_value(None, self._group, source=DONOR, label=self._label)


def _connect(store: Store, joiner: Member, request: int, rank: int, timeout_s: float) -> dist.ProcessGroup:
    keys = PrefixStore(f"download/{joiner.id}/{request}", store)
    return connect_detached_group(keys, rank, 2, connect_s=2 * CONNECT_S, timeout_s=timeout_s)


def describe_run(state: TrainState, runtime: Runtime, pretrained: Mapping[str, str]) -> dict[str, Any]:
    """Return the description of the run that a joining worker checks before it downloads the state."""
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
    codec = parse_every(section.codec).codec if takes_local_steps(section.codec) else section.message_codec
    if codec not in (None, NO_CODEC, PLAIN, AUTO_CODEC):  # "auto" chooses its codec once the new members have met
        codecs, device = [Codec(codec), Codec(EXEMPT_CODEC)], codec_device(state.model, section.residuals)
        load_kernels(codecs, moments=section.normalise, tuner=session.tuner, device=device)


def share_tracker_id(runtime: Runtime, *, has_trackers: bool) -> None:
    """Write rank 0's experiment-tracker run ID to every disk, so that any worker can log to it. All ranks call this."""
    session = runtime.session
    own = stored_run_id(session.run.root) if session.rank == 0 and has_trackers else ""
    store_tracker_id(session, runtime.collectives.gather(own, doing="starting the run")[0])


def read_tracker_id(session: Session) -> str:
    """Return the ID under which experiment trackers know this run, or "" if there is none."""
    with contextlib.suppress(OSError, ValueError):
        return (session.run.root / TRACKER_ID_FILE).read_text(encoding="ascii")
    return ""


def store_tracker_id(session: Session, run_id: str) -> None:
    """Save the ID under which experiment trackers know this run, unless the ID is empty."""
    if run_id and session.disks.is_leader and run_id != read_tracker_id(session):
        with contextlib.suppress(OSError):
            write_atomic(session.run.root / TRACKER_ID_FILE, run_id.encode())


def _fingerprint(state: TrainState, session: Session) -> dict[str, Any]:
    config = state.config
    fingerprint = settings_fingerprint(config)
    if isinstance(config, Recipe) and state.data is not None:
        fingerprint |= inputs_fingerprint(config, state.data)
        if config.run.epochs is not None:
            fingerprint.pop("run.steps", None)  # it follows the number of workers
    fingerprint |= required_versions(session.device, config.sync.codec)
    layouts = (f"{name}{list(p.shape)}{p.dtype}{p.requires_grad}" for name, p in state.model.named_parameters())
    return fingerprint | {
        "device": session.device.type,
        "optimizer": type(state.optimizer).__name__,
        "the model's parameters": combined_digest(layouts),
    }
