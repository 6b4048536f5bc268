"""`trainingkit advise`: print what each compression level costs on a network, and the options that select it."""

from __future__ import annotations

import json
import math
import shlex
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from cyclopts import Parameter

from trainingkit.cli.options import Flag
from trainingkit.cli.output import print_table, write_json_file
from trainingkit.cli.progress import progress
from trainingkit.cli.recipe_options import OtherData, OtherModel, Settings, recipe_overrides
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import is_verbose, set_verbose
from trainingkit.core.status import Status
from trainingkit.core.units import format_bytes, format_count, format_rate, format_seconds, parse_seconds

if TYPE_CHECKING:
    from trainingkit.advise.facts import ForecastInputs, StatedWorkload
    from trainingkit.config.recipe import Recipe
    from trainingkit.sync.auto.advice import Advice, LevelForecast
    from trainingkit.sync.auto.forecast import Link
    from trainingkit.sync.auto.host_advice import NetworkKind
    from trainingkit.sync.auto.levels import Level
    from trainingkit.sync.section import SyncSection

EXAMPLE = "trainingkit advise --params 7e9 --step 2.5s --link 1gbit --ranks 8"
COLUMNS = ("", "compression", "sent/step", "step", "waits", "vs plain", "speed kept", "extra steps")
UNPROVEN_MARK = "*"
BEST, OWN = "best", "recipe's own"
DOWNLOAD_NOTE = (
    "A joiner first downloads the base model, if the job has one. That is not counted here, and takes 80 s per GB at "
    "100 Mbit/s, so download it on each machine beforehand."
)
RANKING_NOTE = "The best level reaches the same quality soonest. That counts the extra steps, which are estimates."
FORMAT = 1
HOUR_S = 3600
INTERNET_DELAY_S = 0.01
"""Hosts with at least this one-way delay are assumed to be homes behind NAT."""
NETWORK_NOTES = {
    "nat": "only the first host is reachable, so its uplink serves all others (see --network)",
    "relay": "all traffic passes through a relay on a link of 1 Gbit/s",
}

Several = Annotated[list[str] | None, Parameter(negative="", consume_multiple=True)]


def advise(
    recipe: str | None = None,
    *,
    model: OtherModel = None,
    data: OtherData = None,
    ranks: int | None = None,
    link: str | None = None,
    delay: str = "0ms",
    ping: str | None = None,
    network: Literal["direct", "nat", "relay"] | None = None,
    params: float | None = None,
    step_alone: Several = None,
    gpu: Several = None,
    step: str | None = None,
    steps: int | None = None,
    backward_share: float = 2 / 3,
    lora: Flag = False,
    set_: Settings = None,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    verbose: Flag = False,
) -> int:
    """Forecast what several machines gain on this network, and recommend a gradient compression.

    Describe the model with a recipe or with --params, the network with --link and --ping, and the machines with
    --step-alone. For a recipe, --gpu lets the planner predict that time instead. Nothing is trained, and no GPU is
    needed. `trainingkit probe` measures a link.

    The first line of the output says what several workers gain over one. It also names a smaller number of hosts, or
    a relay, if that would be faster.
    It recommends what sync.codec = "auto" would choose: the level that reaches the same quality soonest.
    Embeddings and the output head are compressed too, unless sync.embeddings is false.

    --verbose adds the step time of each level, and ends with the options that select the best one. If that level takes
    local or hidden steps, it also forecasts "auto+synchronous", which takes neither.

    Examples:
      trainingkit advise --params 21e6 --lora --step-alone 1.7s 2.5s --link 20mbit --ping 60ms --steps 200
      trainingkit advise --params 7e9 --step 2.5s --link 1gbit --ranks 8
      trainingkit advise my.toml --step-alone 1.7s --link 25mbit --ping 40ms --ranks 4
      trainingkit advise my.toml --gpu rtx4090 rtx3090 --link 25mbit --ping 40ms

    In the verbose output, rho is the time to send uncompressed fp32 gradients, divided by the time to compute a step.

    Parameters
    ----------
    recipe
        A TOML file, or the name of a bundled recipe. Default without --params: "default".
    ranks
        Number of ranks of the job that you plan.
    link
        Upload bandwidth of each host's link, for example "25mbit".
    delay
        One-way network delay between two hosts.
    ping
        Round-trip time between two hosts, as `ping` prints it. Replaces --delay.
    network
        Whether all hosts reach each other (direct), or only the first host (nat), or only a relay on a
        link of 1 Gbit/s (relay). Default: nat from a ping of 20 ms, and otherwise direct.
    params
        Number of trainable parameters, for example 7e9. It replaces the recipe.
    step_alone
        Time of a whole optimizer step on each GPU alone, for example 1.7s 2.5s. A single time stands for two equal
        GPUs, or for as many as --ranks.
    gpu
        With a recipe: the kind of each GPU, for example rtx4090 rtx3090. The planner then predicts --step-alone.
    step
        With --ranks: time of one rank's share of a step without communication, for example 2.5s.
    steps
        Length of the job. The gain then counts the join and the final merge too. Default: a very long job.
    lora
        With --params: the parameters are LoRA adapters, which low-rank codecs cannot shrink.
    backward_share
        Share of the step that the backward pass takes.
    set_
        Override a setting of the recipe, as section.key=value. May be repeated.
    json_
        Where to write the recommendation as JSON.
    verbose
        Also print the assumptions, and compare all compression levels. TRAININGKIT_VERBOSE=1 has the same effect.
    """
    set_verbose(verbose)
    options = AdviseOptions(
        has_recipe=bool(recipe or model or data or set_),
        ranks=ranks,
        link=link,
        delay=delay,
        params=params,
        step=step,
        backward_share=backward_share,
        lora=lora,
        ping=ping,
        network=network,
        step_alone=tuple(step_alone or ()),
        gpus=tuple(gpu or ()),
    )
    options.check()
    if steps is not None and not 1 <= steps < 1e12:
        raise _option_error("steps", steps, "1 or more", "For example: --steps 200")
    if params is not None:
        from trainingkit.advise.facts import estimate_inputs

        workload = options.stated_workload(round(params), options.stated_steps_alone())
        return _report_advice(estimate_inputs(workload), None, json_, steps, options.network_kind())
    from trainingkit.config.outputs import check_json_output
    from trainingkit.config.recipe import load_recipe

    name = recipe or "default"
    loaded = load_recipe(name, recipe_overrides(name, model=model, data=data, settings=set_))
    check_json_output(json_, name, loaded)
    return _report_advice(_estimate_recipe_inputs(loaded, options), loaded, json_, steps, options.network_kind())


def _estimate_recipe_inputs(recipe: Recipe, options: AdviseOptions) -> ForecastInputs:
    from trainingkit.advise.recipe_facts import build_meta_model, estimate_model_inputs, plan_step_alone
    from trainingkit.sync.parameters import trainable_elements

    if recipe.parallel.spreads:
        raise ConfigError(
            "`trainingkit advise` does not support model parallelism.",
            field="parallel",
            found="a layout in which one replica spans several ranks",
            expected="a full replica on each rank",
            next_step="Compare layouts with: trainingkit plan --model RECIPE --cluster rtx4090:2x1 --link 100mbit",
        )
    with progress() as show:
        show(Status("reading the model"))
        model = build_meta_model(recipe)
        planned_s = {gpu: plan_step_alone(recipe, gpu, options.rank_count) for gpu in dict.fromkeys(options.gpus)}
        alone_s = [planned_s[gpu] for gpu in options.gpus] or options.stated_steps_alone()
        inputs = estimate_model_inputs(options.stated_workload(trainable_elements(model), alone_s), model, recipe.sync)
    return replace(inputs, notes=inputs.notes | {"planned_step_s": planned_s})


def _report_advice(
    inputs: ForecastInputs, recipe: Recipe | None, json_path: Path | None, steps: int | None, network: NetworkKind
) -> int:
    from trainingkit.sync.auto.advice import advise as advice_of
    from trainingkit.sync.section import SyncSection

    section = SyncSection() if recipe is None else recipe.sync
    advice = advice_of(
        inputs.situation,
        max_ratio=section.max_ratio,
        min_density=section.min_density,
        prefers_local_steps=section.max_every is not None,
        can_hide=not section.adaptive,
        synchronous=section.setting.synchronous,
        pretraining=None if recipe is None else recipe.describe_pretraining(inputs.situation.ranks),
        steps=steps,
        network=network,
    )
    notes = inputs.notes | {"network": network}
    if is_verbose():
        print_advice(advice, notes, section)
    else:
        lines = [*summarize_advice(advice, network, section), *_describe_planned_steps(notes)]
        sys.stdout.write("\n".join(lines) + "\n")
    if json_path is not None:
        write_json_file(json_path, json.dumps(to_table(advice, notes, section), indent=1) + "\n")
        sys.stdout.write(f"Written: {json_path}\n")
    return 0


@dataclass(frozen=True)
class AdviseOptions:
    """The options of the command, as they were typed."""

    has_recipe: bool
    ranks: int | None
    link: str | None
    delay: str
    params: float | None
    step: str | None
    backward_share: float
    lora: bool
    ping: str | None
    step_alone: tuple[str, ...]
    gpus: tuple[str, ...]
    network: NetworkKind | None

    @property
    def rank_count(self) -> int:
        """The number of ranks of the planned job."""
        return self.ranks or max(2, len(self.step_alone), len(self.gpus))

    def check(self) -> None:
        """Raise `ConfigError` if options are missing, invalid or in conflict."""
        if self.ranks is not None and self.ranks < 2:
            raise _option_error(
                "ranks", self.ranks, "2 or more", "One rank sends nothing; leave --ranks out, or raise it."
            )
        if not 0 < self.backward_share < 1:
            raise _option_error(
                "backward-share", self.backward_share, "between 0 and 1", "Leave it out for two thirds."
            )
        if self.ping is not None and parse_seconds(self.delay, field="--delay"):
            raise _option_error("ping", "--delay, too", "one of the two", "Remove --delay, which is half of the ping.")
        self._check_model()
        self._check_step_time()
        self._stated_link()

    def stated_steps_alone(self) -> list[float]:
        """Parse `--step-alone`."""
        return [_parse_step_time(text, "step-alone") for text in self.step_alone]

    def stated_workload(self, params: int, alone_s: list[float]) -> StatedWorkload:
        """Return the workload with `params` trainable parameters. `alone_s` is empty if `--step` gives the time."""
        from trainingkit.advise.facts import StatedWorkload

        if len(alone_s) == 1:
            alone_s = alone_s * self.rank_count
        if self.step is None:
            step_s = 1.0 / sum(1.0 / seconds for seconds in alone_s)
        else:
            step_s = _parse_step_time(self.step, "step")
        return StatedWorkload(
            params=params,
            step_s=step_s,
            ranks=self.rank_count,
            link=self._stated_link(),
            backward_share=self.backward_share,
            is_lora=self.lora,
            alone_s=tuple(alone_s),
        )

    def network_kind(self) -> NetworkKind:
        """Return how the hosts reach each other."""
        return self.network or ("nat" if self._delay_s() >= INTERNET_DELAY_S else "direct")

    def _stated_link(self) -> Link:
        if self.link is None:
            raise _option_error("link", "no --link", "each host's upload rate", "Add it, for example --link 25mbit.")
        from trainingkit.advise.facts import stated_link

        return stated_link(self.link, self._delay_s())

    def _delay_s(self) -> float:
        if self.ping is None:
            return parse_seconds(self.delay, field="--delay")
        return parse_seconds(self.ping, field="--ping") / 2

    def _check_model(self) -> None:
        if self.params is None:
            if self.lora:
                raise _option_error("params", "--lora without it", "a number", "For a recipe, use --set lora.rank=8.")
            return
        if self.has_recipe or self.gpus:
            raise _option_error(
                "params", "a recipe, --model, --data, --set or --gpu, too", "one of the two", "Remove one."
            )
        if not 1 <= self.params < 1e14:
            raise _option_error("params", f"{self.params:g}", "1 or more", f"For example: {EXAMPLE}")

    def _check_step_time(self) -> None:
        sources = {"--step-alone": self.step_alone, "--gpu": self.gpus, "--step": self.step}
        given = [option for option, value in sources.items() if value]
        if not given:
            next_step = "Add the time of a step on each GPU alone, for example --step-alone 1.7s."
            if self.params is None:
                next_step += " Or let the planner predict it, for example with --gpu rtx4090."
            raise _option_error("step-alone", "no step time", "--step-alone, --step or --gpu", next_step)
        if len(given) > 1:
            raise _option_error(given[0][2:], f"{given[1]}, too", "one of the two", f"Remove {given[1]}.")
        if self.step is not None and self.ranks is None:
            raise _option_error("ranks", "--step without it", "2 or more", f"For example: {EXAMPLE}")
        count = len(self.step_alone or self.gpus)
        if count > 1 and self.ranks not in (None, count):
            raise _option_error("ranks", self.ranks, f"{count}, one for each value of {given[0]}", "Remove --ranks.")


def _parse_step_time(text: str, option: str) -> float:
    seconds = parse_seconds(text, field=f"--{option}")
    if seconds <= 0:
        raise _option_error(option, repr(text), "a positive duration", f"For example: --{option} 2.5s")
    return seconds


def _option_error(option: str, found: object, expected: str, next_step: str) -> ConfigError:
    return ConfigError(
        f"`--{option}` is missing, invalid or conflicts with another option.",
        field=f"--{option}",
        found=found,
        expected=expected,
        next_step=next_step,
    )


def level_overrides(level: Level, sync: SyncSection) -> list[str]:
    """Return the `--set` overrides that select a compression level in the recipe's `sync` section."""
    changes: dict[str, object] = {"codec": level.setting}
    # Settings that are already on are repeated, because they may come from flags of the codec that is replaced.
    if level.normalise or sync.normalise:
        changes["normalise"] = level.normalise
    if _compresses_embeddings(level, sync):
        changes["embeddings"] = True
    if sync.adaptive and not level.normalise:
        changes["adaptive"] = False
    if sync.replay:
        changes["replay"] = ""
    return [f"sync.{name}={json.dumps(value)}" for name, value in changes.items()]


def list_settings_to_delete(level: Level, sync: SyncSection) -> list[str]:
    """Return the settings that the user must delete from the recipe by hand, because `--set` cannot unset them."""
    return ["sync.warmup_steps"] if level.local_steps and sync.warmup_steps is not None else []


def script_line(level: Level, sync: SyncSection) -> str:
    """Format the `compress` call that selects a compression level in a training script."""
    normalise = ", normalise=True" if level.normalise and not level.local_steps else ""
    optimizer = ", optimizer=optimizer" if level.local_steps or level.hidden else ""
    embeddings = ", embeddings=True" if _compresses_embeddings(level, sync) else ""
    codec = replace(level.synchronous, hidden=level.is_stale).setting
    batch = f", with {level.accumulate} times the batch" if level.accumulate > 1 else ""
    return f'In a script{batch}: trainingkit.compress(model, "{codec}"{normalise}{embeddings}{optimizer})'


def train_options_line(level: Level, sync: SyncSection) -> str:
    """Format the `train` options that select a compression level, and any recipe edits that are also needed."""
    options = " ".join(f"--set {shlex.quote(text)}" for text in level_overrides(level, sync))
    if obsolete := list_settings_to_delete(level, sync):
        return f"Take {' and '.join(obsolete)} out of the recipe; then, for trainingkit train: {options}"
    return f"For trainingkit train: {options}"


def _compresses_embeddings(level: Level, sync: SyncSection) -> bool:
    """Return whether `level` also compresses embeddings. Any codec does, unless `sync.embeddings` is false."""
    from trainingkit.sync.auto.levels import PLAIN

    return level.codec != PLAIN and sync.embeddings is not False


def summarize_advice(advice: Advice, network: NetworkKind, sync: SyncSection) -> list[str]:
    """Return the answer, the traffic, the cost in quality, and the settings that are needed, one line each."""
    chosen = advice.chosen
    if advice.keeps_own:
        chosen = next(row for row in advice.rows if row.own)
    per_hour = format_bytes(HOUR_S * chosen.sent_bytes / chosen.step_s)
    traffic = f"Each worker would upload about {per_hour} per hour."
    if network == "nat" and advice.situation.ranks > 2:
        traffic = f"Each joiner would upload about {per_hour} per hour, and the first machine more."
    lines = [advice.answer, traffic]
    if chosen.extra_steps:
        lines.append(f"Compression costs about {chosen.extra_steps:.0%} more steps, and the forecast includes them.")
    if sync.setting.is_auto:
        lines.append("A run chooses its own compression. To compare all levels, add --verbose.")
    elif chosen.own:
        lines.append("Keep the recipe's codec. To compare all levels, add --verbose.")
    else:
        lines.append("The recipe's codec is not the best one here. To compare all levels, add --verbose.")
        lines.append(train_options_line(chosen.level, sync))
    return lines


def print_advice(advice: Advice, notes: Mapping[str, Any], sync: SyncSection) -> None:
    """Print the answer, the assumptions, a table of compression levels, and the recommended changes to `sync`."""
    from trainingkit.report.tables import Table

    sys.stdout.write(f"{advice.answer}\n\n")
    sys.stdout.write("\n".join(_assumption_lines(advice, notes)) + "\n\n")
    rows = tuple(_row_cells(row, best=row is advice.chosen) for row in _list_distinct_rows(advice))
    note = (
        "" if all(row.allowed for row in advice.rows) else f"{UNPROVEN_MARK} is used only once a run has proved stable"
    )
    print_table(Table("Predicted time of a step with each compression", COLUMNS, rows, note))
    level = advice.chosen.level
    options = []
    if not advice.keeps_own:
        options = ["\nTo set the best level yourself:", script_line(level, sync), train_options_line(level, sync)]
    sentences = [RANKING_NOTE, *advice.sentences, *_describe_planned_steps(notes), DOWNLOAD_NOTE]
    sys.stdout.write("\n".join([*sentences, *options]) + "\n")


def _list_distinct_rows(advice: Advice) -> list[LevelForecast]:
    """Return the rows without the low-rank levels that send no less than int4, as for LoRA's thin matrices."""
    from trainingkit.sync.auto.levels import START_CODEC, Level

    int4_bytes = next((row.sent_bytes for row in advice.rows if row.level == Level(START_CODEC)), math.inf)
    useless = [row for row in advice.rows if row.level.low_rank and row.sent_bytes >= int4_bytes]
    return [row for row in advice.rows if row is advice.chosen or row.own or row not in useless]


def to_table(advice: Advice, notes: Mapping[str, Any], sync: SyncSection) -> dict[str, Any]:
    """Convert the advice to JSON values. Key names include their units."""
    situation = advice.situation
    rows = [{**_level_json(row.level), **{n: v for n, v in asdict(row).items() if n != "level"}} for row in advice.rows]
    return {
        "format": FORMAT,
        "answer": advice.answer,
        "best": advice.best,
        "rho": advice.rho,
        "sentences": list(advice.sentences),
        "keeps_own": advice.keeps_own,
        "set": [] if advice.keeps_own else level_overrides(advice.chosen.level, sync),
        "take_out": [] if advice.keeps_own else list_settings_to_delete(advice.chosen.level, sync),
        "ranks": situation.ranks,
        "none_s": situation.none_s,
        "rest_s": situation.rest_s,
        "window": asdict(situation.window),
        "link": asdict(situation.link),
        "rungs": rows,
        "notes": dict(notes),
    }


def _level_json(level: Level) -> dict[str, Any]:
    """Convert a compression level to a dict for `--json`."""
    rounds = {"every": level.every, "tau": level.tau} if level.local_steps else {}
    rounds |= level.stream_settings
    rounds |= {"accumulate": level.accumulate, "lookahead": level.lookahead} if level.accumulate > 1 else {}
    return {"rung": level.codec, "normalise": level.normalise, **rounds, **({"hidden": True} if level.hidden else {})}


def _assumption_lines(advice: Advice, notes: Mapping[str, Any]) -> list[str]:
    situation, window, link = advice.situation, advice.situation.window, advice.situation.link
    parameters = format_count(notes["parameters"])
    network = NETWORK_NOTES.get(notes.get("network", "")) if situation.ranks > 2 else None
    return [
        f"model   {parameters} parameters in {notes['buckets']} buckets, {situation.ranks} ranks",
        f"step    {format_seconds(situation.none_s)} for a rank's share, without communication; "
        f"gradients are ready over the last {format_seconds(window.hide_s)} of it",
        f"link    {_describe_link(link)}",
        *([f"network {network}"] if network else []),
        f"rho     {advice.rho:.3g}: sending fp32 gradients takes {advice.rho:.3g} times as long as computing a step",
    ]


def _describe_link(link: Link) -> str:
    """Format the line rate, what is left of it after packet headers, and the delay."""
    from trainingkit.advise.facts import TCP_SHARE

    line_rate = format_rate(link.bytes_per_s / TCP_SHARE)
    payload = format_rate(link.bytes_per_s)
    return f"{line_rate} per rank ({payload} after headers), {format_seconds(link.latency_s)} one way"


def _describe_planned_steps(notes: Mapping[str, Any]) -> list[str]:
    """Return a line with the step times that the planner has predicted, if it has."""
    times = [f"{format_seconds(step_s)} on one {gpu}" for gpu, step_s in notes.get("planned_step_s", {}).items()]
    if not times:
        return []
    return [f"The planner predicts a step of {' and '.join(times)}. A measured --step-alone is more accurate."]


def _row_cells(row: LevelForecast, *, best: bool) -> tuple[str, ...]:
    marks = [mark for mark, holds in ((BEST, best), (OWN, row.own)) if holds]
    return (
        ", ".join(marks),
        _level_name(row),
        format_bytes(row.sent_bytes),
        format_seconds(row.step_s),
        format_seconds(row.exposed_s),
        f"{row.vs_plain:.2f}",
        f"{row.kept_share:.1%}",
        f"{row.extra_steps:.0%}",
    )


def _level_name(row: LevelForecast) -> str:
    from trainingkit.sync.auto.levels import PLAIN

    if row.level.codec == PLAIN:
        return "plain DDP, fp32"
    name = row.own or str(row.level)
    return name if row.allowed else f"{name} {UNPROVEN_MARK}"
