"""The job of `bench scale`: a LoRA fine-tune of an 8B model, whose time, messages and links shrink together.

The full job exchanges 21M values in int4 after 256 x 1,024 tokens, at an assumed 2,500 tokens/s on one GPU. The rates
of the links are scaled so that a message takes the same fraction of a step as in that job.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from trainingkit.cluster.network import DEFAULT_PORT
from trainingkit.core.topology import Host, Topology
from trainingkit_lab.bench.launcher import PUBLIC_PORT, RUN_FOLDER
from trainingkit_lab.netlab import LabSpec, PortMapping

FULL_MESSAGE_BYTES, FULL_WORK_S = 11.2e6, 105.0
HOME_DOWN_BPS, HOME_UP_BPS, FAST_BPS = 100e6, 20e6, 1e9
DELAY_S = 0.02
TCP_SHARE = 1448 / 1514
GLOBAL_BATCH, SEQ_LEN = 256, 8
SHAPES = ((256, 64), (384, (SEQ_LEN - 1) * 64), (256, 384))
"""The embedding, the hidden layer and the head of the small model."""
PARAMETERS = sum(rows * columns for rows, columns in SHAPES)
MESSAGE_BYTES = PARAMETERS * 4.25 / 8
STATE_BYTES = 12 * PARAMETERS
"""The weights and AdamW's two moments, in fp32."""

LAN, FAST_HUB, HOME_HUB = NETWORKS = ("lan", "fast-hub", "home-hub")
FIXED, DEFAULTS, LOSS = PARTS = ("fixed", "defaults", "loss")
PACE = "pace"
"""A further part, which has its own jobs (`pace_jobs`)."""
HOMES = "homes"
"""A further part, which times one of those jobs on many hosts (`many_hosts`)."""
REHEARSAL = "rehearsal"
"""A further part, which needs no simulated hosts (`rehearsal`)."""
FIXED_CODEC = "hidden|all|int4(block=64)"
SLOW_HOST, SLOW_LINK = WEAK_HOSTS = ("slow-host", "slow-link")
WEAKNESS = 10
CONCURRENT_HOSTS = 4
"""Up to this size, runs hardly use the CPU and their steps are long, so the networks are measured at the same time."""


@dataclass(frozen=True)
class Job:
    """The scaled job on one of the `NETWORKS`.

    Attributes:
        work_s: The seconds that one host computes for a global batch.
        hosts: The number of ordinary hosts. Host 0 is the hub.
        weak: The further hosts, from `WEAK_HOSTS`.
        link_factor: Multiplies all rates, for a run whose timing does not matter.
        from_scratch: Whether "auto" is told that the weights are random, as they are. Otherwise it sees a fine-tune.
    """

    network: str
    work_s: float
    hosts: int
    weak: tuple[str, ...] = ()
    link_factor: float = 1.0
    from_scratch: bool = False

    @property
    def delay_s(self) -> float:
        """The one-way delay between two hosts."""
        return 0.0 if self.network == LAN else DELAY_S

    def weakness(self, host: int) -> str:
        """Return one of `WEAK_HOSTS`, or "" for an ordinary host."""
        return self.weak[host - self.hosts] if host >= self.hosts else ""

    def is_fast(self, host: int) -> bool:
        """Return whether a host has a fast link, at which the others can reach it."""
        return self.network == LAN or (host < self.hosts and host in ((0,) if self.network == FAST_HUB else (1, 2)))

    def rates_bps(self, host: int) -> tuple[float, float]:
        """Return a host's download and upload rates."""
        scale = self.link_factor * (MESSAGE_BYTES / self.work_s) / (FULL_MESSAGE_BYTES / FULL_WORK_S)
        scale /= WEAKNESS if self.weakness(host) == SLOW_LINK else 1
        down, up = (FAST_BPS, FAST_BPS) if self.is_fast(host) else (HOME_DOWN_BPS, HOME_UP_BPS)
        return scale * down, scale * up

    def bound(self, hosts: int) -> float:
        """Return the best speed relative to one host, if the fast hosts sum the shards and the exchange is hidden.

        Each of K such owners uploads (N + K - 2) / K messages, and any other host uploads one. This deliberately does
        not use the product's plan.
        """
        owners = sum(map(self.is_fast, range(hosts)))
        messages = [(hosts + owners - 2) / owners if self.is_fast(host) else 1 for host in range(hosts)]
        busiest_s = max(8 * MESSAGE_BYTES * count / self.rates_bps(host)[1] for host, count in enumerate(messages))
        return self.work_s / max(self.work_s / hosts, busiest_s)

    def topology(self) -> Topology:
        """Describe the ordinary hosts for the cost model, with the rates that TCP reaches."""
        hosts = []
        for host in range(self.hosts):
            download, upload = (TCP_SHARE * rate_bps / 8 for rate_bps in self.rates_bps(host))
            hosts.append(Host(f"h{host}", (host,), upload, download, is_reachable=host == 0 or self.is_fast(host)))
        return Topology(tuple(hosts), hub=0, latency_s=self.delay_s)

    def lab_spec(self) -> LabSpec:
        """Describe the hosts. Except on the LAN, all are behind NAT, and only the hub and fast hosts map a port."""
        hosts = range(self.hosts + len(self.weak))
        links, uploads = (tuple(f"{self.rates_bps(host)[way] / 1e3:.0f}kbit" for host in hosts) for way in (0, 1))
        nat = () if self.network == LAN else tuple(hosts)
        ports = tuple(PortMapping(host, PUBLIC_PORT, DEFAULT_PORT) for host in nat if host == 0 or self.is_fast(host))
        return LabSpec(len(hosts), links=links, uploads=uploads, delay_s=self.delay_s, nat=nat, ports=ports)

    def recipe(self, codec: str, steps: int) -> dict[str, Any]:
        """Return the recipe. It has no tuning, and no periodic snapshots or evaluations."""
        slowdowns = {f"h{self.hosts + self.weak.index(SLOW_HOST)}": WEAKNESS} if SLOW_HOST in self.weak else {}
        model = {"shapes": list(map(list, SHAPES)), "sample_s": self.work_s / GLOBAL_BATCH, "slowdowns": slowdowns}
        return {
            "name": "scale",
            "run": {"folder": RUN_FOLDER, "steps": steps, "device": "cpu", "threads": 1, "tune": False},
            "model": {"kind": "waiting", "pretrained": not self.from_scratch, **model},
            "data": {"kind": "stdlib", "seq_len": SEQ_LEN},
            "batch": {"global": GLOBAL_BATCH},
            "precision": {"compute": "fp32"},
            "optimizer": {"kind": "adamw", "lr": 3e-3},
            "schedule": {"kind": "cosine", "warmup_steps": 10},
            "sync": {"codec": codec} | ({"embeddings": True} if codec == FIXED_CODEC else {}),
            "snapshot": {"every": 0},
            "eval": {"every": 0, "first_step": "off", "samples": 4096},
        }
