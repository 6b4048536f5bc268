"""Measure the bytes that four ranks send, by the kernel's counters, by our meter and by formula.

Run this as root. It creates a network namespace, forks the ranks and prints one JSON object.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from trainingkit.codec import message_bytes
from trainingkit.codec.size import granule
from trainingkit.core.datainfo import DataInfo
from trainingkit.exchange.messages import HEADER_BYTES
from trainingkit.models.kinds.llama import LlamaSection
from trainingkit.sync.build import build_sync
from trainingkit.sync.parameters import compressed_names
from trainingkit.sync.transport import EXEMPT_CODEC

RANKS = 4
STEPS = 2
CODECS = ("none", "all|int4(block=64)", "topk(density=0.05, chunk=4096)|int4")
COUNTERS = Path("/proc/self/net/dev")
SENT_COLUMN = 8
CLONE_NEWNET = 0x40000000


def build_llama() -> torch.nn.Module:
    """Build a byte-level Llama with 6 layers of width 384 and 10.8 M parameters."""
    info = DataInfo("none", "language", "", "not stated", 1, 1, vocab_size=256, seq_len=16)
    section = LlamaSection(layers=6, hidden=384, feed_forward=1024, heads=6, kv_heads=6)
    torch.manual_seed(1)
    return section.build(info)


def predicted_bytes(buckets: Sequence[Sequence[str]], sizes: dict[str, int], compressed: set[str], codec: str) -> int:
    """Return the bytes that one rank sends per step: 2 (N-1) shard messages per bucket."""
    total = 0
    for names in buckets:
        message = HEADER_BYTES
        for spec, chosen in ((codec, compressed), (EXEMPT_CODEC, set(sizes) - compressed)):
            elements = sum(sizes[name] for name in names if name in chosen)
            if elements:
                step = granule(spec)
                shard = max(1, -(-elements // (step * RANKS))) * step
                message += message_bytes(spec, shard)
        total += 2 * (RANKS - 1) * message
    return total


def measure_sent_bytes(rank: int, codec: str) -> dict[str, Any]:
    """Return the bytes per rank and step as counted on loopback, as reported by `commit` and as predicted."""
    model = build_llama()
    ddp = DistributedDataParallel(model, find_unused_parameters=True, bucket_cap_mb=2)
    sync: Any = build_sync(ddp, codec, warmup_steps=0)
    tokens = torch.randint(0, 256, (1, 16), generator=torch.Generator().manual_seed(rank))
    counted = 0
    before = 0
    for step in range(STEPS + 1):
        if step == 1:
            before = _interface_bytes()
        sync.begin()
        ddp(input_ids=tokens, labels=tokens).loss.backward()
        counted = sync.commit().wire_bytes
    found = {"interface": (_interface_bytes() - before) / STEPS / RANKS, "counted": counted}
    if codec != "none":
        sizes = {name: parameter.numel() for name, parameter in model.named_parameters()}
        found["formula"] = predicted_bytes(
            list(sync.gradients._buckets._buckets), sizes, compressed_names(model), codec
        )
        found["buckets"] = len(sync.gradients._buckets._buckets)
    found["parameters"] = sum(parameter.numel() for parameter in model.parameters())
    sync.close()
    return found


def _interface_bytes() -> int:
    """Read the interface counter while all ranks are between two barriers."""
    dist.barrier()
    lines = dict(line.split(":") for line in COUNTERS.read_text().splitlines()[2:])
    found = int({name.strip(): numbers.split() for name, numbers in lines.items()}["lo"][SENT_COLUMN])
    dist.barrier()
    return found


def rank_main(rank: int, store: str) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.FileStore(store, RANKS), rank=rank, world_size=RANKS)
    found = {codec: measure_sent_bytes(rank, codec) for codec in CODECS}
    if rank == 0:
        print(json.dumps(found), flush=True)
    dist.barrier()


def isolate_network() -> None:
    """Enter a new network namespace, which has no other traffic."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "unshare(CLONE_NEWNET) failed")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # On a busy machine, TCP's tail loss probes would resend segments whose ACK is merely late.
    with contextlib.suppress(OSError):  # read-only in some containers
        Path("/proc/sys/net/ipv4/tcp_early_retrans").write_text("0")


def main(store: str) -> int:
    isolate_network()
    children = []
    for rank in range(RANKS):
        child = os.fork()
        if not child:
            code = 1
            try:
                rank_main(rank, store)
                code = 0
            finally:
                sys.stdout.flush()
                os._exit(code)
        children.append(child)
    return max(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
