"""Bring a joining worker up to date while the members keep training.

The joiner asks a few members, its donors (`donor.py`), for equal parts of everything, so that no single uplink limits
it. It compares its settings with theirs, and loads a copy of the state unless replaying the messages since its own
state is cheaper. It then replays messages until it is admitted, so that `merge` finds nothing to send. The link is
probed only if a decision depends on its rate, and with a small share of the state's size.

If the run keeps no messages, or produces them faster than the link can deliver them, a copy would be outdated on
arrival. The joiner then requests nothing, or only the weights if the members may round the rest (`rounding.py`).
Of the weights that it has built like the donor, it needs only the progress since then.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent import futures
from concurrent.futures import Future
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import Tensor

from trainingkit.cluster.backends import required_versions
from trainingkit.cluster.channel import printable
from trainingkit.cluster.machine import available_memory
from trainingkit.cluster.membership.arrivals import MAX_WAIT_FACTOR, MAX_WAIT_S
from trainingkit.cluster.membership.membership import POLL_S, Membership
from trainingkit.cluster.membership.roster import Member
from trainingkit.cluster.network import Address, connect_store
from trainingkit.cluster.probe.transfers import time_transfers, transfer_rate
from trainingkit.cluster.transfer import tensor_digest
from trainingkit.cluster.tunnel.local import agent_for
from trainingkit.codec import Codec
from trainingkit.codec.loading import load_kernels
from trainingkit.config.recipe import Recipe
from trainingkit.core.background import in_background
from trainingkit.core.errors import ConfigError, PeerLost
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import LOG
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.recovery.layout import published_paths
from trainingkit.recovery.pretrained import PRETRAINED, check_pretrained, pretrained_digests
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.levels import PLAIN, START_CODEC, Level
from trainingkit.sync.codec_setting import NO_CODEC
from trainingkit.sync.parameters import trainable_by_name, trainable_elements
from trainingkit.sync.transport import EXEMPT_CODEC, codec_device
from trainingkit.trainer.callbacks.recording import TRACKER_ID_FILE, stored_run_id
from trainingkit.trainer.checkpoint.backlog import tensor_bytes
from trainingkit.trainer.loop.runtime import Runtime
from trainingkit.trainer.membership import rounding
from trainingkit.trainer.membership.donor import (
    DONOR,
    JOINER,
    MAX_PROBE_BYTES,
    connect_pair,
    download_key,
    join_parts,
    restore_exponents,
    send_filler,
)
from trainingkit.trainer.membership.regroup import CONNECT_S, catch_up, send_value
from trainingkit.trainer.membership.replica import LoopProgress, Replica
from trainingkit.trainer.session.agreement import compare_fingerprints, inputs_fingerprint, settings_fingerprint
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.train_state import TrainState

MAX_DONORS = 4
WAIT_S = 0.02
AGENT_S = 1.0
MIN_DONOR_RATE_SHARE = 1 / 3
"""A donor whose link is slower than this share of the fastest one's is not used, because all send equal parts."""
MAX_STEPS_BEHIND = 2
"""A joiner asks to be admitted once it is at most this many entries behind."""
MAX_STALLED_REQUESTS = 6
"""It also does so after this many requests in a row that have not brought it closer than before."""
MAX_READY_REQUESTS = 30
FOLLOW_S = MAX_WAIT_FACTOR * MAX_WAIT_S
"""It stops following after both `MAX_READY_REQUESTS` and this long, because the run may have no free place."""
MIN_PROBED_STATE_BYTES = 16 << 20
"""A smaller state is downloaded whatever the link's rate."""
MIN_COMPARED_STATE_BYTES = 2 << 20
"""For a smaller state, the probes would be too short to compare the donors."""
FIRST_PROBE_BYTES = 64 << 10
PROBE_S = 0.4
"""Probes grow until one takes this much longer than an empty one, or their budget is spent."""
PROBE_GROWTH = 4
TWO_WAY_SHARE = 0.85
"""The share of a probed rate that remains while both hosts send, because acknowledgments then queue behind data."""
MAX_ROUNDED_STEPS = 32
"""The most steps whose progress the members round for a joiner. It downloads the progress of earlier ones first."""
WAITED_STEPS = 3
"""The steps that a download takes besides its transfer: one until the donor's copy, and two until the admission."""
ROUNDING_ERROR = 0.1
"""The share of a change of the weights that its rounded form lacks, roughly."""
MAX_INITIAL_MEMORY_SHARE = 0.1
PROBE_SHARE = 1 / 8
"""The budget of all probes that a joiner receives, as a share of the state."""
MIN_UPLOAD_PROBE_BYTES = 1_400_000
MAX_COMPRESSED_RATE = 15e6
"""Above these bytes per second, compressing the state takes longer than it saves."""
MAX_MESSAGE_SHARE = 1.0
"""Replay cannot catch up if the run's messages exceed this share of what training leaves of the link."""
MAX_EXACT_PAUSE_S = 5.0
"""Under the codec "auto", the members round their state if an exact copy would pause them for longer."""
COPY_NOTICE_S = 0.1
"""Donors copy their state after the same step. They learn of it at least this long before that step ends."""
COPY_MARGIN = 0.25
"""The notice is longer by this part of a step."""


class _Connection:
    """The joiner's group with one donor. Only one request may be in flight."""

    def __init__(self, donor: Member, group: dist.ProcessGroup) -> None:
        self.donor = donor
        self._group = group

    def request(self, request: Mapping[str, Any] | None) -> Any:
        send_value(request, self._group, source=JOINER)
        if request is None:
            return None
        if request["kind"] == "probe":
            send_filler(self._group, request)
        label = f"Downloading the weights from {self.donor.host}" if request["kind"] == "weights" else ""
        if request["kind"] == "tensors":
            index, parts = request["part"]
            if index == 0:  # the parts take about equally long
                label = f"Downloading the state from {self.donor.host}"
                if parts > 1:
                    label += f" (one of {parts} parts)"
        return send_value(None, self._group, source=DONOR, label=label)

    def measure(self, source: int, budget_bytes: int) -> tuple[float, dict[str, Any]]:
        """Return the bytes per second that `source` can send, and the donor's last reply with its `round_trip_s`.

        Without a budget, only the round trip is measured, and the rate is 0.
        """
        reply: dict[str, Any] = {}

        def probe_s(n_bytes: int) -> float:
            began_s = time.monotonic()
            reply.update(self.request({"kind": "probe", "bytes": n_bytes, "source": source}))
            return time.monotonic() - began_s

        empty_s = probe_s(1)
        sizes = probe_sizes(budget_bytes)
        if not sizes:
            return 0.0, reply | {"round_trip_s": empty_s, "is_saturated": False}
        last = time_transfers(probe_s, sizes, empty_s=empty_s, enough_s=PROBE_S)
        rate = transfer_rate(last.n_bytes, last.seconds, empty_s)
        return rate, reply | {"round_trip_s": empty_s, "is_saturated": last.is_long}


class Download:
    """A joining worker's connections to its donors. Methods raise PeerLost if one of them fails.

    Requests run on background threads, one per donor, so that replay overlaps with the next transfer.

    Attributes:
        bases: The result of `fetch_weights`, as the donor has it in `Donor.bases`.
        is_link_known: Whether the members can use `two_way_link` instead of probing.
        sharing_hosts: The joining hosts, including this one, that shared a donor's link during the probes.
    """

    def __init__(self, membership: Membership, donors: Sequence[Member], *, timeout_s: float) -> None:
        self.bases: dict[str, rounding.Weights] = {}
        self.is_link_known = False
        self.sharing_hosts = 1
        self._latency_s = 0.0
        self._download_rate = 0.0
        self._upload_rate = math.inf
        self._probed_rate = math.inf
        self._membership = membership
        self._round_trip_s = 0.0
        self._in_flight: dict[_Connection, Future[Any]] = {}
        self._position: dict[str, Any] | None = None
        own = membership.member
        number = membership.request_download(donors)
        self._key = download_key(own, number)

        def connect(donor: Member) -> _Connection:
            try:  # each thread has its own client, because one that waits for a key blocks all its other calls
                store = connect_store(Address(own.ip, own.store_port), timeout_s=CONNECT_S)
                return _Connection(donor, connect_pair(store, own, donor, number, JOINER, timeout_s))
            except RuntimeError as error:
                raise PeerLost(
                    f"{donor.host} did not connect to this host for the download.",
                    found=str(error).partition("\n")[0],
                    next_step="Allow all TCP ports between the hosts, and check the link with `trainingkit doctor`.",
                ) from error

        connecting = [in_background(partial(connect, donor), name="download") for donor in donors]
        self._connections = [each.result() for each in connecting if each.exception() is None]
        if not self._connections:
            connecting[0].result()  # raises the first donor's error

    @property
    def bytes_per_s(self) -> float:
        """The rate of this worker's link, in its slower direction if both were measured, or 0 if it is unknown."""
        return min(self._download_rate, self._upload_rate)

    @property
    def hosts(self) -> str:
        """The names of the donors' hosts."""
        return " and ".join(printable(each.donor.host) for each in self._connections)

    def probed_link(self) -> Link:
        """Return the link with the lowest rate that `can_catch_up` has measured reliably, or with an infinite one."""
        return Link(self._probed_rate, self._latency_s)

    def two_way_link(self) -> Link:
        """Return the `probed_link` as an exchange would find it, in which the other joining hosts take part too."""
        return Link(TWO_WAY_SHARE * self._probed_rate, self._latency_s)

    def hello(self, *, needs_steps: bool = False) -> dict[str, Any]:
        """Return the first donor's description of the run: its settings, inputs and state size.

        Args:
            needs_steps: Ask the members not to delay their first step for this worker.
        """
        (hello,) = self._ask(self._connections[:1], {"kind": "hello", "needs_steps": needs_steps})
        self._latency_s = hello["latency_s"]
        return hello

    def can_catch_up(
        self,
        state_bytes: int,
        *,
        needs_rate: bool,
        copies_state: bool,
        needs_steps: Callable[[Link], bool] = lambda _: False,
    ) -> bool:
        """Return whether the link is fast enough to replay the steps that the run takes during a download.

        This also releases the donors that are much slower than the others.

        Args:
            needs_rate: Whether `bytes_per_s` is needed, for both directions.
            copies_state: Whether `update` will download the whole state, which measures the link too.
            needs_steps: Whether the members must time steps first, on this link. They then begin during the probes.
        """
        is_large = state_bytes >= MIN_PROBED_STATE_BYTES
        budget_bytes = int(PROBE_SHARE * state_bytes)
        chooses_donors = is_large or (len(self._connections) > 1 and state_bytes >= MIN_COMPARED_STATE_BYTES)
        donors = self._connections if chooses_donors else self._connections[:1]
        each_bytes = budget_bytes // len(donors) if chooses_donors or (needs_rate and not copies_state) else 0
        self._start(donors, lambda each, _: each.measure(DONOR, each_bytes))
        rates, replies = zip(*self._collect(), strict=True)
        if chooses_donors:
            self._keep([rate >= MIN_DONOR_RATE_SHARE * max(rates) for rate in rates])
        self._download_rate = sum(rates)
        self.sharing_hosts = max(reply["sharing_hosts"] for reply in replies)
        self._round_trip_s = max(reply["round_trip_s"] for reply in replies)
        if replies[0]["is_saturated"] and needs_steps(Link(self._download_rate, self._latency_s)):
            self.hello(needs_steps=True)
        is_saturated = False
        if needs_rate:
            upload_bytes = max(budget_bytes, MIN_UPLOAD_PROBE_BYTES)
            self._start(self._connections[:1], lambda each, _: each.measure(JOINER, upload_bytes))
            (measured,) = self._collect()
            self._upload_rate, reply = measured
            self.sharing_hosts = max(self.sharing_hosts, reply["sharing_hosts"])
            is_saturated = reply["is_saturated"] and replies[0]["is_saturated"]
        self._probed_rate = self.bytes_per_s if is_large or is_saturated else self._upload_rate
        self.is_link_known = is_saturated and self.sharing_hosts == 1
        return not is_large or replies[0]["bytes_per_s"] < MAX_MESSAGE_SHARE * self._download_rate

    def update(self, replica: Replica, progress: LoopProgress, *, should_stop: Callable[[], bool]) -> bool:
        """Catch up by replaying messages or copying tensors until admission begins. Return False if that has failed."""
        if replica.has_optimizer and self._follow(replica, should_stop, is_cheapest_only=True):
            return True
        return self._copy_state(replica, progress) and self._follow(replica, should_stop, is_cheapest_only=False)

    def fetch_weights(self, replica: Replica, initial: rounding.Weights, step: int, max_steps: float) -> None:
        """Bring `bases` close to the first donor's weights, by downloading their rounded change repeatedly.

        Args:
            initial: The result of `copy_initial_weights`. Weights that the donor has built differently are sent whole.
            step: The steps that the run has taken.
            max_steps: The steps whose progress may be left for the admission.
        """
        self._keep([each is self._connections[0] for each in self._connections])

        def request_weights(**fields: Any) -> dict[str, Any] | None:
            if not any(self._ask(self._connections, {"kind": "copy", "step": 0, "is_weights_only": True})):
                return None  # The donor has no memory for a copy.
            (reply,) = self._ask(self._connections, {"kind": "weights", **fields})
            replica.received_bytes += tensor_bytes(reply)
            return reply

        base = rounding.select_weights(replica.shared().tensors) | initial
        missing = request_weights(digests={name: tensor_digest(each) for name, each in base.items()})
        if missing is None:
            return
        was_slow = tensor_bytes(missing) > change_bytes(replica.state)
        base |= {name: restore_exponents(missing.pop(name)) for name in list(missing)}
        lacking_steps = float(step)
        while was_slow or lacking_steps > max_steps:
            if (change := request_weights()) is None:
                return  # Such an old base would lose progress, so the admission copies the exact state.
            base = rounding.select_weights(rounding.unpack(change, base))
            lacking_steps = ROUNDING_ERROR * lacking_steps if initial else 0.0
            was_slow = False
        self.bases = {self._key: base}

    def finish(self, replica: Replica, *, wait: bool = True) -> None:
        """Replay the last messages once the members pause to admit this worker. If this fails, `merge` catches up.

        Args:
            wait: If false, replay only those that have arrived, and request the rest for the next call.
        """
        with contextlib.suppress(PeerLost):
            for _ in range(MAX_READY_REQUESTS):
                if not (wait or all(each.done() for each in self._in_flight.values())):
                    return
                replies = self._collect(until=lambda: self._membership.interrupted)
                if not replies:
                    return
                has_more = any(reply["later"] or not reply["is_changing"] for reply in filter(None, replies))
                self._replay(replica, replies, asks_again=has_more)

    def close(self) -> None:
        """Tell the donors that the download is over, without waiting for them."""
        self._keep([False] * len(self._connections))

    def _follow(self, replica: Replica, should_stop: Callable[[], bool], *, is_cheapest_only: bool) -> bool:
        """Replay the donors' messages until admission begins. Return False if replay cannot reach their state.

        Args:
            is_cheapest_only: Give up if the messages are larger than the state.
        """
        self._position = {"cursor": replica.cursor(), "skip": 0}
        self._request_messages(is_first=True, is_cheapest_only=is_cheapest_only)
        closest = math.inf  # the fewest entries that this worker has been behind
        stalled = 0  # requests in a row that have not lowered `closest`
        ready = 0  # requests since it has asked for admission
        ready_at = math.inf
        while (ready < MAX_READY_REQUESTS or time.monotonic() < ready_at + FOLLOW_S) and not should_stop():
            try:
                replies = self._collect(until=self._membership.is_proposed)
            except PeerLost:
                if not ready:
                    raise
                break  # the members may be admitting this worker already
            if not replies:  # Admission has begun. The requests stay pending for `finish`.
                return True
            behind = min((len(reply["entries"]) + reply["later"] for reply in replies if reply), default=math.inf)
            stalled = 0 if behind < closest else stalled + 1
            closest = min(closest, behind)
            if behind == 0 and ready:
                time.sleep(POLL_S / 5)  # donors reply at once while the members change
            if not self._replay(replica, replies, asks_again=True):
                if not ready:
                    return False
                break
            if ready or behind <= MAX_STEPS_BEHIND or stalled >= MAX_STALLED_REQUESTS:
                ready += 1
                ready_at = min(ready_at, time.monotonic())
                self._membership.ask_for_admission()
        self.close()
        return True

    def _replay(self, replica: Replica, replies: Sequence[Any], *, asks_again: bool) -> bool:
        """Replay the fully downloaded steps while the next ones download. Return False if replay is not possible."""
        if not any(replies):
            return False
        self._keep([reply is not None for reply in replies])  # a member that has joined lately lacks older entries
        parts = [reply["entries"] if reply else [] for reply in replies]
        entries = [join_parts(each) for each in zip(*parts, strict=False)]
        if entries:
            self._position = {"cursor": entries[-1]["before"], "skip": 1}
        if asks_again or len(entries) < max(map(len, parts)):
            self._request_messages()
        if entries and not catch_up(replica, entries):
            self._collect()
            return False
        return True

    def _request_messages(self, *, is_first: bool = False, is_cheapest_only: bool = False) -> None:
        assert self._position is not None
        request = {"kind": "messages", "waits": not is_first, "is_cheapest_only": is_cheapest_only, **self._position}
        self._start(self._connections, lambda each, part: each.request(request | {"part": part}))

    def _copy_state(self, replica: Replica, progress: LoopProgress) -> bool:
        """Download the tensors that differ from the donors'. Return False if no donor has memory to copy its state."""
        request = {"kind": "tensors", "compress": self._download_rate < MAX_COMPRESSED_RATE, **replica.request()}
        (clock,) = self._ask(self._connections[:1], {"kind": "step"})
        step = 1 + math.floor(COPY_MARGIN + clock["step"] + (COPY_NOTICE_S + self._round_trip_s) / clock["step_s"])
        copies = self._ask(self._connections, {"kind": "copy", "step": step})
        first = next(filter(None, copies), None)
        if first is None:
            return False
        same = [each for each, copy in zip(self._connections, copies, strict=True) if copy and _is_same(copy, first)]
        LOG.info("%d of %d donors have copied step %d", len(same), len(copies), first["loop"]["step"])
        began_s = time.monotonic()
        self._start(same, lambda each, part: each.request(request | {"part": part}))
        tensors = {name: tensor for part in self._collect() for name, tensor in part.items()}
        rate = transfer_rate(tensor_bytes(tensors), time.monotonic() - began_s, self._round_trip_s)
        self._download_rate = max(self._download_rate, rate)
        replica.received_bytes += tensor_bytes(tensors)
        replica.load(first["outline"], {name: restore_exponents(tensors.pop(name)) for name in list(tensors)})
        progress.follow(replica.state, first["loop"])
        return True

    def _ask(self, connections: Sequence[_Connection], request: Mapping[str, Any]) -> list[Any]:
        self._start(connections, lambda each, _: each.request(request))
        return self._collect()

    def _start(self, connections: Sequence[_Connection], call: Callable[[_Connection, tuple[int, int]], Any]) -> None:
        """Run `call(connection, (index, count))` in the background for each connection."""
        assert not self._in_flight
        for index, each in enumerate(connections):
            self._in_flight[each] = in_background(partial(call, each, (index, len(connections))), name="download")

    def _collect(self, until: Callable[[], bool] = bool) -> list[Any]:
        """Wait for the results of `_start`. If `until()` is true first, return `[]` and leave the requests pending."""
        while not until():
            if not futures.wait(self._in_flight.values(), WAIT_S).not_done:
                done, self._in_flight = self._in_flight, {}
                return [each.result() for each in done.values()]
            for each in self._in_flight:
                if self._membership.is_lost(each.donor):
                    raise PeerLost(
                        f"{printable(each.donor.host)} was lost during the download.", next_step="Join the run again."
                    )
        return []

    def _keep(self, flags: Sequence[bool]) -> None:
        """Keep the connections whose flag is set, and close the others in the background."""

        def close(connection: _Connection, pending: Future[Any] | None) -> None:
            if pending is not None:
                pending.result()
            connection.request(None)

        for each, keeps in zip(self._connections, flags, strict=True):
            if not keeps:
                in_background(partial(close, each, self._in_flight.pop(each, None)), name="download")
        self._connections = list(itertools.compress(self._connections, flags))


def choose_donors(members: Sequence[Member], own: Member) -> list[Member]:
    """Return a member on this worker's host if there is one, and otherwise one member each of several hosts.

    If the hub of a tunnel is a member, the hosts behind it are skipped, because their parts would cross its link too.
    """
    by_host = {member.host_id: member for member in members}
    if own.host_id in by_host:
        return [by_host[own.host_id]]
    donors = list(by_host.values())
    with contextlib.suppress(OSError):
        agent = agent_for(own.ip)
        state = agent.state(timeout_s=AGENT_S) if agent else None
        if state and any(each.ip == state.hub_ip for each in donors):
            donors = [each for each in donors if state.next_hop(each.ip) == each.ip]
    return donors[:MAX_DONORS]


def probe_sizes(budget_bytes: int) -> list[int]:
    """Return the sizes of successive probes, which grow fourfold and together stay within the budget."""
    sizes = [min(MAX_PROBE_BYTES, budget_bytes * 3 // 4)]
    while sizes[0] >= 2 * FIRST_PROBE_BYTES:
        sizes.insert(0, sizes[0] // PROBE_GROWTH)
    return [size for size in sizes if size]


def _is_same(copy: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    has_same_names = set(copy["outline"]["names"]) == set(other["outline"]["names"])
    return has_same_names and copy["loop"]["step"] == other["loop"]["step"]


def describe_run(state: TrainState, runtime: Runtime, pretrained: Mapping[str, str]) -> dict[str, Any]:
    """Return the description of the run that a joining worker checks before it downloads the state."""
    return {
        "fingerprint": _fingerprint(state, runtime.session),
        "run": read_history(runtime.session.run).run,
        "rollbacks": len(read_history(runtime.session.run).rollbacks),
        **describe_optimizer(state),
        "step": state.step,
        "level": current_level(runtime),
        "shard_two_ranks": state.shard_two_ranks,
        "formats": state.compute.offers,
        "parameters": _describe_parameters(state),
        **describe_trained(state, pretrained),
    }


def describe_optimizer(state: TrainState) -> dict[str, Any]:
    """Return the part of `describe_run` that changes in the optimizer's first step.

    With plain moments, as in Adam, SGD and Muon, a worker can start local steps with an empty optimizer.
    """
    keys = {key for entries in state.optimizer.state.values() for key in entries}
    is_plain = keys <= {"step", *rounding.MANTISSA_BITS}
    return {"state_bytes": state_bytes(state), "rounded_bytes": rounded_bytes(state), "has_plain_moments": is_plain}


def copy_initial_weights(state: TrainState) -> rounding.Weights:
    """Copy the trainable weights as they were built, unless host memory is short or a join would not use them."""
    trainable = trainable_by_name(state.local_model)
    if not state.config.sync.setting.is_auto or state.config.memory.budget is not None or state.parallel is not None:
        return {}
    if tensor_bytes(trainable) > MAX_INITIAL_MEMORY_SHARE * available_memory():
        return {}
    return {name: parameter.detach().to("cpu", copy=True).reshape(-1) for name, parameter in trainable.items()}


def change_bytes(state: TrainState) -> float:
    """Predict the size of a rounded change of all trainable weights."""
    return rounding.PACKED_BYTES * trainable_elements(state.local_model)


def describe_trained(state: TrainState, pretrained: Mapping[str, str]) -> dict[str, Any]:
    """Return the part of `describe_run` that changes if a script starts to train further parameters."""
    return {"groups": _group_sizes(state), PRETRAINED: dict(pretrained)}


def current_level(runtime: Runtime) -> tuple[str, bool]:
    """Return the codec that "auto" has last chosen, and whether it is normalized. This runs no collective."""
    policy = runtime.sync.policy
    level = policy.first_change(0).level if isinstance(policy, AutoPolicy) else Level(PLAIN)
    return level.codec, level.normalise


def state_bytes(state: TrainState) -> int:
    """Return the size of the trainable parameters and the optimizer's state, which grows in the first step."""
    trainable = [each for each in state.local_model.parameters() if each.requires_grad]
    return tensor_bytes([trainable, list(state.optimizer.state.values())])


def rounded_bytes(state: TrainState) -> int:
    """Predict how much of the `state_bytes` remains to be sent after `Download.fetch_weights`."""
    entries = (entry for each in state.optimizer.state.values() for entry in each.items())
    sizes = [rounding.estimate_packed_bytes(key, value) for key, value in entries if isinstance(value, Tensor)]
    return round(change_bytes(state) + sum(sizes))


def check_and_prepare(hello: Mapping[str, Any], donor: Member, state: TrainState, session: Session) -> None:
    """Check that this worker matches the donor, copy its exchange setting, and compile the codecs before admission.

    Raises:
        ConfigError: If the settings, the model, the data or the run folder do not match.
        CheckpointError: If the pretrained weights differ, which are never sent.
    """
    run = session.joins or session.run
    history = read_history(run)
    has_snapshots = bool(published_paths(run.snapshots))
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
    _check_parameters(hello, state)
    check_pretrained(pretrained_digests(state.model), hello[PRETRAINED])
    state.shard_two_ranks = hello["shard_two_ranks"]
    section = state.config.sync
    if section.setting.is_auto:
        current_codec, moments = hello["level"]
        names = [current_codec]
        # The new members may get another level. Before the first step they wait anyway, so a guess can only lose time.
        if hello["step"] > 0:
            names.append(START_CODEC)
    else:
        moments = section.normalise
        names = [section.setting.message_codec]
    codecs = [Codec(name) for name in dict.fromkeys(names) if name not in (None, NO_CODEC, PLAIN)]
    if codecs:
        device = codec_device(state.local_model, section.residuals)
        load_kernels([*codecs, Codec(EXEMPT_CODEC)], moments=moments, tuner=session.tuner, device=device)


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
    fingerprint = session.inputs | settings_fingerprint(config)
    if isinstance(config, Recipe) and state.data is not None:
        fingerprint |= inputs_fingerprint(config, state.data)
        if config.run.epochs is not None:
            fingerprint.pop("run.steps", None)  # it follows the number of workers
    fingerprint |= required_versions(session.device, config.sync.codec)
    return fingerprint | {"device": session.device.type, "optimizer": type(state.optimizer).__name__}


def _describe_parameters(state: TrainState) -> list[str]:
    """Describe each parameter, except for whether it is frozen, which a joiner takes from the members."""
    return [f"{name} {list(each.shape)} in {each.dtype}" for name, each in state.local_model.named_parameters()]


def _group_sizes(state: TrainState) -> list[int]:
    return [len(group["params"]) for group in state.optimizer.param_groups]


def _check_parameters(hello: Mapping[str, Any], state: TrainState) -> None:
    """Raise `ConfigError` for the first parameter that differs from the run's, or if the optimizer holds others."""
    pairs = itertools.zip_longest(_describe_parameters(state), hello["parameters"], fillvalue="no further parameter")
    for own, expected in pairs:
        if own != expected:
            raise ConfigError(
                "This host and the run differ in the model's parameters.",
                field="model",
                found=own,
                expected=printable(expected),
                next_step="Build the same model on all hosts. If a script chooses a dtype or `bf16` by the GPU, "
                "choose one that all GPUs support instead, such as float32.",
            )
    if _group_sizes(state) != hello["groups"]:
        raise ConfigError(
            "This host and the run differ in the optimizer's parameter groups.",
            field="optimizer",
            found=f"groups of {_group_sizes(state)} parameters",
            expected=printable(f"groups of {hello['groups']} parameters"),
            next_step="Give the optimizer all parameters at the start, including those that are unfrozen later.",
        )
