"""On a GPU of any size, a fine-tune has the losses of an unlimited one, or is refused with advice that works."""

import functools
import random

import pytest

from support.sized_runs import advised_settings, check_launch, sized_checkpoint, sized_settings, train_within
from trainingkit.core.errors import ConfigError, TrainingKitError

pytestmark = pytest.mark.gpu(simulated=True)

FAMILIES = ("llama", "qwen3", "gemma3_text", "gpt2", "qwen3_moe")
METHODS = {
    "lora": ["lora.rank=1", "optimizer.lr=0.003"],
    "qlora": ["lora.rank=1", "optimizer.lr=0.003", "model.quantization=nf4"],
    "all": ["lora.rank=0", "optimizer.lr=0.0001"],
}
QUICK = {("qwen3", "lora"), ("llama", "qlora"), ("gpt2", "all")}
UNLIMITED = 80 << 30


@pytest.mark.parametrize(
    ("family", "method"),
    [
        pytest.param(family, method, marks=() if (family, method) in QUICK else pytest.mark.slow)
        for family in FAMILIES
        for method in METHODS
    ],
)
def test_limited_gpu_run_matches_unlimited_losses_or_is_refused_with_working_advice(
    tmp_path, monkeypatch, family, method
):
    rng = random.Random(f"{family} {method}")
    lengths = [*(min(48, round(14 * rng.paretovariate(3))) for _ in range(5)), rng.randrange(80, 120)]
    is_deep = (family, method) == ("llama", "lora")  # With eight blocks, a third of the weights is below the minimum.
    base = sized_checkpoint(tmp_path / "base", family, hidden=256, layers=16 if is_deep else 8)
    weights = (base / "model.safetensors").stat().st_size
    settings = [*sized_settings(tmp_path, base, lengths), *METHODS[method]]
    settings += ["run.fused_kernels=on"] * is_deep  # "auto" times the layers of a model this large, slowly.
    train = functools.partial(train_within, monkeypatch, tmp_path)
    expected = train(settings, UNLIMITED)
    ranges = [(10, 13), (5, 8)] if method == "all" else [(1.3, 2), (0.5, 0.9)]
    for share in [*(rng.uniform(*each) for each in ranges), 1 / 3]:
        memory = int(share * weights)
        monkeypatch.setenv("SIMULATED_CUDA_MEMORY", str(memory))
        try:
            check_launch(tmp_path, settings)
        except ConfigError as error:
            advised = [*settings, *advised_settings(error)[0]]
        else:
            assert train(settings, memory) == pytest.approx(expected, rel=2e-3), share
            continue
        assert not is_deep
        print(f"Refused at {share:.2f} of the weights; advised {advised[len(settings) :]}")
        check_launch(tmp_path, advised)
        assert len(train(advised, memory)) == len(expected)
        if method != "all":  # The refusal was right, within the error of the estimate.
            with pytest.raises(TrainingKitError, match="memory"):
                train(settings, int(0.85 * memory))


def test_the_advice_after_running_out_of_memory_suits_lora_and_works(tmp_path, monkeypatch):
    settings, memory = sized_settings(tmp_path, sized_checkpoint(tmp_path / "base"), [20, 900]), 6_000_000
    with pytest.raises(TrainingKitError, match="memory") as caught:
        train_within(monkeypatch, tmp_path, settings, memory)
    assert not any(key in caught.value.next_step for key in ("memory.budget", "recompute", "batch.size"))
    assert len(train_within(monkeypatch, tmp_path, [*settings, *advised_settings(caught.value)[0]], memory)) == 2
