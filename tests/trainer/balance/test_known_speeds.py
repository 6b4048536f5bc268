"""A known cluster starts balanced: by an earlier run on the same workers, or by a file of `trainingkit probe`."""

from __future__ import annotations

import json
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from ranks import Context, Pool, RankFailed
from support.balance_runs import Words, loss_of
from support.small_runs import config, open_alone, open_rank
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.data.loader import Loader
from trainingkit.trainer.balance import known_speeds
from trainingkit.trainer.balance.balancer import EARLIER_RUNS
from trainingkit.trainer.balance.batch_split import Speed
from trainingkit.trainer.balance.dealer import Dealer
from trainingkit.trainer.balance.known_speeds import KnownSpeeds, SpeedCache, probed_speeds
from trainingkit.trainer.kit import Kit

FAST, SLOW = Speed(0.01, 0.02, 0.05), Speed(0.04, 0.08, 0.05)
WORKERS = ["a, cpu, 0", "b, cpu, 0"]


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def test_cached_speeds_match_workers_in_any_order() -> None:
    SpeedCache(WORKERS).store([FAST, SLOW])
    again = SpeedCache(WORKERS[::-1]).load()
    assert again is not None and again.speeds == (SLOW, FAST)
    assert SpeedCache(["a, cpu, 0", "c, cpu, 0"]).load() is None


def test_speeds_are_not_cached_without_a_home_or_temporary_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_no_user(uid: int) -> None:
        raise KeyError(uid)

    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.setattr("pwd.getpwuid", raise_no_user)
    monkeypatch.setattr("tempfile.tempdir", "/dev/null")
    record = SpeedCache(WORKERS)
    record.store([FAST, SLOW])
    assert record.path is None and record.load() is None


def test_unusable_speed_cache_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "cache").write_text("a file in place of the folder")
    record = SpeedCache(WORKERS)
    record.store([FAST, SLOW])
    assert record.load() is None


def test_a_cluster_file_is_refused_on_gpus_with_and_without_a_pipeline(tmp_path: Path) -> None:
    session = replace(open_alone(tmp_path), device=torch.device("cuda"))
    with pytest.raises(ConfigError, match="the probe measures only CPUs"):
        known_speeds.known_speeds(session, "cluster.toml", ["a", "b"], SpeedCache(WORKERS))


@pytest.mark.parametrize(
    "damage",
    ['{"date": "", "workers": {"a, c', "", "[]", '{"workers": {}}', '{"date": "", "workers": {"a, cpu, 0": 3}}'],
)
def test_corrupt_speed_record_is_ignored(damage: str) -> None:
    record = SpeedCache(WORKERS)
    assert record.path is not None
    record.path.parent.mkdir(parents=True)
    record.path.write_text(damage)
    assert record.load() is None


def initial_batch_sizes(*speeds: Speed, batch_growth: Any = None) -> tuple[int, ...]:
    loader = Loader(Words(), 8, 3, 0, 2, threads=0)
    known = KnownSpeeds(speeds, EARLIER_RUNS)
    Dealer("auto", rank=0, ranks=2, by_length=False, batch_growth=batch_growth, known=known).wrap_loader(loader)
    return loader.counts


def test_initial_shares_follow_known_speeds_unless_memory_is_unmeasured() -> None:
    assert initial_batch_sizes(FAST, SLOW) == (14, 2)
    assert initial_batch_sizes(FAST, SLOW, batch_growth=lambda: 9.0) == (8, 8)
    assert initial_batch_sizes(FAST, Speed(0.0102, 0.02)) == (8, 8), "that is no difference"


def host(rank: int, name: str, gflops: float) -> dict[str, Any]:
    """Return a host's entry for a probe file."""
    return {"rank": rank, "name": name, "gemm_fp32_gflops": gflops}


def write_probe(path: Path, hosts: list[dict[str, Any]], flops: dict[int, list[float]]) -> Path:
    training = [{"rank": rank, "flops": rates} for rank, rates in flops.items()]
    path.write_text(toml.dump({"format": 1, "hosts": hosts, "training": training}))
    return path


def test_a_cluster_file_gives_speeds_with_their_uncertainty(tmp_path: Path) -> None:
    """Host b is 4 times slower in small models and 2 times in large ones; it has two ranks in the run."""
    hosts = [host(0, "a", 100), host(1, "b", 30)]
    path = write_probe(tmp_path / "cluster.toml", hosts, {0: [4e9, 4e9], 1: [1e9, 2e9]})
    one, other = probed_speeds(path, ["a", "b"]).speeds
    assert 2 < other.sample_s / one.sample_s < 4 and other.error > 0.05
    shared = probed_speeds(path, ["b", "a", "b"]).speeds
    assert shared[0] == shared[2] and shared[0].sample_s == pytest.approx(2 * other.sample_s)
    with pytest.raises(ConfigError, match="nothing about c"):
        probed_speeds(path, ["a", "c"])
    by_products = write_probe(tmp_path / "old.toml", hosts, {})
    assert probed_speeds(by_products, ["a", "b"]).speeds[1].sample_s == pytest.approx(100 / 65)


def train_briefly(context: Context, folder: str, balance: Any) -> tuple[int, ...]:
    """Take the steps in which the ranks measure their memory, and return the per-rank batch sizes."""
    model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 16))
    settings = config(run={"steps": 3}, balance=balance)
    with Kit(open_rank(context, Path(folder)), model, torch.optim.SGD(model.parameters(), lr=0.3), settings) as kit:
        loader = Loader(Words(), 8, 3, kit.rank, kit.world_size, threads=0)
        for batch in kit.batches(loader):
            kit.step(loss_of, batch)
        return loader.counts


def test_a_run_begins_with_the_shares_of_a_cluster_file(pool: Pool, tmp_path: Path) -> None:
    """Both ranks are on this host, and the cluster file lists one as three times as fast."""
    hosts = [host(rank, socket.gethostname(), 1) for rank in range(2)]
    path = write_probe(tmp_path / "cluster.toml", hosts, {0: [3e9, 3e9], 1: [1e9, 1e9]})
    assert pool.run(train_briefly, 2, str(tmp_path / "run"), str(path)) == [(12, 4)] * 2
    rows = [json.loads(line) for line in (tmp_path / "run" / "decisions.jsonl").read_text().splitlines()]
    (begun,) = [row for row in rows if row["choice"] == "balance"]
    assert begun["step"] == 0 and begun["value"] == [12, 4]
    assert "cluster.toml" in begun["reason"]
    with pytest.raises(RankFailed, match="Make it with `trainingkit probe`"):
        pool.run(train_briefly, 2, str(tmp_path / "other"), str(tmp_path / "missing.toml"))
