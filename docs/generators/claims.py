"""Compare figures that circulate for these techniques with physical limits and with the stored results."""

from __future__ import annotations

from generators.results import describe_steps_saved, find_row, load
from generators.tables import table
from trainingkit.config.recipe import load_kit_config
from trainingkit.sync.auto.extra_steps import typical_extra_steps
from trainingkit.sync.auto.levels import SHORT_DELAY_LEVELS

RECOVERING_HOSTS = 1000
FILE_SYSTEM_GB_S = 100
A100_FLOPS = 312e12
GPT3_FLOP = 6 * 175e9 * 300e9
REPRODUCED, PARTLY, CALCULATED, IMPOSSIBLE = "reproduced", "partly", "calculated", "impossible"
UNMEASURED = "not measured"
PREFERRED_LEVEL = SHORT_DELAY_LEVELS[0]


def _figure(result: str, prefix: str, form: str) -> str:
    """Format the value of the checks whose names start with `prefix`, or their range."""
    values = [check.value for check in load(result).checks if check.name.startswith(prefix)]
    return " to ".join(dict.fromkeys(format(value, form) for value in (min(values), max(values))))


def _describe_recovery() -> str:
    """Add up the restart of a job on 1,000 hosts, from its rehearsal and from stated assumptions."""
    rows = [row for row in load("rehearsal").rows if row["run"] == "1B-1x8000"]
    resume_s = max(row["resume_s"] for row in rows)
    read_s = RECOVERING_HOSTS * max(row["own_gb"] * row["resume_read"] for row in rows) / FILE_SYSTEM_GB_S
    timeout_s = load_kit_config({"extends": "datacentre"}).sync.timeout_s
    restart_s = find_row(load("chaos"), series="torchrun")["pause_s"]
    minutes = (timeout_s + restart_s + resume_s + read_s) / 60
    return (
        f"About {minutes:.0f} minutes for a 1B model on 8,000 ranks: {timeout_s:.0f} s to notice a silent host, "
        f"{restart_s:.0f} s to restart as torchrun does on three hosts, {resume_s:.0f} s of "
        f"[rehearsed bookkeeping](scale.md#cluster-jobs-rehearsed), and {read_s:.0f} s to read the snapshot once per "
        f"host at an assumed {FILE_SYSTEM_GB_S} GB/s in total. That omits the scheduler's queue, NCCL's start and the "
        "lost steps."
    )


def _describe_kills() -> str:
    """Give the range of the pauses after a kill, with whole replicas and with split ones."""
    whole = [row["pause_s"] for row in load("chaos").rows if row["series"] == "kills"]
    split = [row["kill_pause_s"] for row in load("cluster-pauses").rows]
    return (
        f"In small elastic runs, [a kill](techniques.md#pauses-when-hosts-fail) paused the other hosts for "
        f"{min(whole):.1f} to {max(whole):.1f} s, and the other "
        f"[split replica](techniques.md#a-slow-replica-that-loses-a-rank) for {min(split):.1f} to {max(split):.1f} s."
    )


def _describe_streamed_convnet() -> str:
    """Compare the accuracy of the convolutional network under streaming with that under DDP."""
    row = find_row(load("streaming"), task="convnet", method=str(PREFERRED_LEVEL))
    kept = (100 - row["metric"]) / (100 - row["ddp"])  # The metric is the error in percent.
    return (
        f"A [small convolutional network](quality.md#streaming) kept {kept:.1%} of DDP's accuracy, with "
        f"{PREFERRED_LEVEL.bits_per_step:.2f} bits per value instead of 32."
    )


def _describe_streamed_encoder() -> str:
    """Compare the loss of LoRA on MiniLM under streaming with that under DDP."""
    row = find_row(load("streaming"), task="lora", method=str(PREFERRED_LEVEL))
    return (
        f"With {PREFERRED_LEVEL.bits_per_step:.2f} bits per value, [LoRA on MiniLM](quality.md#streaming) ended at a "
        f"loss of {row['metric']:.2f}, and DDP at {row['ddp']:.2f}. Accuracy and time were not measured, and "
        "compression does not reduce latency."
    )


def render() -> str:
    """Return a table with the verdict and the evidence for each claim."""
    ratio = find_row(load("quality-full"), codec="lowrank(48)|int4+embeddings")["ratio"]
    network = load("network")
    plain, compressed = (find_row(network, contender=name)["kept_share"] for name in ("plain", "squeezed"))
    papers = load("papers")
    step_shares = [row["step_share"] for row in papers.rows]
    resnet_share = find_row(papers, workload="resnet")["step_share"]
    rows = [
        (
            "Traffic cut to 1/10 and 1/20",
            REPRODUCED if ratio >= 20 else PARTLY,
            f"A [fine-tune](quality.md) sent 1/{ratio:.0f}, and kept {_figure('quality-full', 'kept[lowrank', '.1%')} "
            f"of the improvement. With streaming, the median task needs {typical_extra_steps(PREFERRED_LEVEL):.0%} "
            "more steps.",
        ),
        (
            "87% less data at 99.2% of the accuracy (ResNet-152)",
            PARTLY,
            _describe_streamed_convnet(),
        ),
        (
            "92% less communication time for 0.3% of accuracy (BERT-base)",
            PARTLY,
            _describe_streamed_encoder(),
        ),
        (
            "Compute share from 68% to 91%",
            PARTLY,
            f"On [four hosts](techniques.md#time-spent-computing), int4 raised it from "
            f"{plain:.0%} to {compressed:.0%}. "
            "The link sets the first figure.",
        ),
        (
            "94% utilization and +37% from automatic 3-D parallelism (256 A100)",
            PARTLY,
            f"[Automatic layouts](techniques.md#automatic-layouts) ran {_figure('layouts', 'vs_rule', '.1f')} times as "
            "fast as a rule of thumb on up to four hosts. Measuring GPU utilization needs GPUs.",
        ),
        (
            "2.3x on unequal machines, with idle time from 31% to 7%",
            PARTLY,
            f"With [balancing](techniques.md#load-balancing) and an overlapped exchange, workers idled for "
            f"{_figure('balance-hidden', 'mean_idle', '.1%')} of the time. The machines chosen set the gain.",
        ),
        (
            "Recovery from 47 to 8 minutes at 1,000 nodes",
            CALCULATED,
            f"{_describe_recovery()} {_describe_kills()}",
        ),
        (
            "40% less memory at 99.7% of the quality",
            PARTLY,
            f"[bf16 with 8-bit states](techniques.md#precision-updates-and-memory) saved "
            f"{_figure('precision', 'ram_saving', '.0%')}. "
            "Quality was measured in other settings.",
        ),
        (
            "3x stability and 28% more useful steps",
            PARTLY,
            f"fp16 took {_figure('precision', 'useful_steps', '.2f')} times as many useful steps as with GradScaler, "
            "which the injected overflows determine. Stability has no agreed measure.",
        ),
        (
            "4.2x faster updates (ViT-Large)",
            PARTLY,
            f"PyTorch's fused AdamW gains {_figure('update', 'vs_loop[vit-large]', '.1f')}x "
            "[over a loop](techniques.md#optimizer-updates). Memory bandwidth limits it.",
        ),
        ("From 120 to 2,400 TFLOP/s per A100", IMPOSSIBLE, f"The dense bf16 peak is {A100_FLOPS / 1e12:.0f} TFLOP/s."),
        (
            "83% fewer steps",
            PARTLY,
            f"On five small models, [the defaults of `pretrain`](techniques.md#against-published-recipes) saved from "
            f"{describe_steps_saved(max(step_shares))} to {describe_steps_saved(min(step_shares))} of a tuned plain "
            "loop's steps.",
        ),
        (
            "19.7x per dollar",
            PARTLY,
            "[All techniques together](speed.md#cost) gained an estimated "
            f"{_figure('efficiency', 'total_factor', '.0f')}x per machine-second over fp32 DDP, depending on the link. "
            "One host costs less still.",
        ),
        (
            "82% less energy",
            UNMEASURED,
            "Our virtual machines have no energy counters.",
        ),
        (
            "GPT-3 175B in 36 hours on 1,024 A100",
            IMPOSSIBLE,
            f"300B tokens take {GPT3_FLOP / 1024 / A100_FLOPS / 86400:.1f} days at peak.",
        ),
        (
            "ResNet-152 in 15 epochs instead of 120",
            PARTLY,
            f"That is {1 - 15 / 120:.0%} fewer steps. On a [small ResNet](techniques.md#against-published-recipes), "
            f"the defaults saved {describe_steps_saved(resnet_share)} of a tuned plain loop's steps.",
        ),
        (
            "BERT-large in 8 hours instead of 72",
            CALCULATED,
            f"With the same hardware and work, the baseline must run below {8 / 72:.0%} of peak. "
            "The claim names no hardware, link or baseline, so no run can repeat it.",
        ),
    ]
    return table(("Claim", "Verdict", "Evidence"), rows)
