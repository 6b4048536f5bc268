"""`bench codec` measures every codec and reports checks with confidence bounds."""

import pytest

from trainingkit.codec.packings import PACKINGS
from trainingkit.codec.quantizers import QUANTIZERS
from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.result import judge, read, write
from trainingkit_lab.bench.stats import Interval
from trainingkit_lab.bench.suite import codec as bench

SPECS = bench.codecs()


def run_benchmark(size, rounds):
    settings = bench.CodecSettings(size=size, rounds=rounds)
    return bench.summarize(settings, bench.time_on_cpu(settings, kernel="torch"))


def test_bench_gives_checks_rows_machine_and_versions(tmp_path):
    result = run_benchmark("64KiB", 3)
    names = [tuple(check.name.split(" ", 1)) for check in result.checks]
    each = [name for name in bench.GOALS if name != "bits_per_value"]
    assert sorted(names) == sorted([(name, spec) for name in each for spec in SPECS] + [("bits_per_value", SPECS[-1])])
    for check in result.checks:
        assert 0 < check.low <= check.value <= check.high
        assert check.holds == judge(check.goal, check.low, check.high)
        assert check.holds or "_vs_copy" in check.name
    assert len(result.rows) == 1 + 2 * len(SPECS)
    assert result.versions["torch"] and result.versions["numba"] and result.facts["size_bytes"] == 1 << 16
    write(result, tmp_path / "codec.json")
    assert read(tmp_path / "codec.json") == result


def test_every_quantizer_and_packing_is_measured():
    text = " ".join(SPECS)
    for name in QUANTIZERS.names():
        assert f"all|{name}" in text
    for name in PACKINGS.names():
        assert f"|int4(block=64)|{name}" in text and f"|int2(block=256)|{name}" in text
    assert len(set(SPECS)) == len(SPECS)


def test_bootstrap_bounds_contain_the_median_and_widen_with_the_spread():
    assert bench.bootstrap_median([1.0] * 9) == Interval.exact(1.0)
    spread = bench.bootstrap_median([0.5, 0.9, 1.0, 1.1, 1.5])
    assert spread.low < 1.0 < spread.high


def test_bench_restores_the_thread_count():
    torch = pytest.importorskip("torch")
    before = torch.get_num_threads()
    run_benchmark("16KiB", 1)
    assert torch.get_num_threads() == before


def test_whole_steps_are_timed_for_each_codec_and_rank_count(monkeypatch):
    monkeypatch.setitem(bench.MATRICES, "smollm2-135m", [(700, 576), (9, 50)])
    monkeypatch.setattr(bench, "PEAK_SIZE", 128)
    options = {"model": "smollm2-135m", "codecs": "lowrank(48)|int4,all|int4", "ranks": "2,3", "rounds": 2}
    result = bench.BENCHMARK.run(bench.CodecSettings.from_options(options))
    cases = [(codec, ranks) for codec in ("lowrank(48)|int4", "all|int4") for ranks in (2, 3)]
    assert [(row["codec"], row["ranks"]) for row in result.rows] == cases
    assert all(row["step_s"] == pytest.approx(row["encode_s"] + row["decode_s"]) for row in result.rows)
    assert result.rows[0]["predicted_s"] < result.rows[1]["predicted_s"]
    assert [check.value for check in result.checks] == [result.rows[0]["at_100_gflops_s"]]


@pytest.mark.parametrize("options", [{"ranks": "2"}, {"model": "distilgpt2", "size": "1MiB"}])
def test_an_option_without_effect_is_refused(options):
    with pytest.raises(ConfigError, match="has no effect"):
        bench.BENCHMARK.run(bench.CodecSettings.from_options(options))
