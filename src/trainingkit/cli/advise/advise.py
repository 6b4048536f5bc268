"""`trainingkit advise`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

if TYPE_CHECKING:
    from trainingkit.advise.facts import Facts
    from trainingkit.cli.advise.arguments import AdviseOptions
    from trainingkit.config.recipe import Recipe


def advise(
    recipe: str | None = None,
    *,
    model: str | None = None,
    data: str | None = None,
    workers: int | None = None,
    ranks: int | None = None,
    link: str | None = None,
    delay: str = "0ms",
    lab: int | None = None,
    params: float | None = None,
    step: str | None = None,
    backward_share: float = 2 / 3,
    time_codecs: Annotated[bool, Parameter(negative="")] = False,
    set_: Annotated[list[str] | None, Parameter(name="--set", negative="", consume_multiple=False)] = None,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
) -> int:
    """Recommend a gradient compression for this network before you train, with the step time that each would give.

    It measures a few training steps of a recipe, the compression of their gradients, and the network between the
    ranks, in about half a minute. Start it with torchrun or srun to measure several hosts. Or give the numbers
    yourself: with --params nothing is measured.

    It weighs the time of a step against the extra steps that stronger compression needs to reach the same loss.
    Embeddings and the output head are compressed too, unless sync.embeddings is false. The last line of the output has
    the options for `trainingkit train`.

    Examples:
      trainingkit advise
      trainingkit advise my.toml --workers 2 --link 25mbit --delay 20ms --ranks 4
      trainingkit advise --params 7e9 --step 2.5s --link 1gbit --ranks 8
      trainingkit advise --lab 4 --link 100mbit
      torchrun --nnodes 4 --nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint HOST:29400 -m trainingkit advise

    In the output, rho is the time to send uncompressed fp32 gradients, divided by the time to compute a step.

    Parameters
    ----------
    recipe
        A TOML file, or the name of a bundled recipe. Default: "default".
    model
        A pretrained model to use instead of the recipe's: a folder or a Hub name.
    data
        The data to use instead of the recipe's: a file, a folder or a Hub dataset.
    workers
        Number of worker processes on this host. Default: that of the recipe.
    ranks
        Number of ranks of the job that you plan; needs --link. Default: the ranks that measure.
    link
        Bandwidth of each host's network link, for example "25mbit". Default: it is measured.
    delay
        One-way network delay between two hosts.
    lab
        Measure on this many simulated hosts, whose links have the bandwidth of --link (see `trainingkit netlab`).
    params
        Number of parameters of the model, for example 7e9. Needs --step, --link and --ranks; nothing is measured.
    step
        With --params: time of one training step without communication, for example 2.5s.
    backward_share
        With --params: share of the step that the backward pass takes.
    time_codecs
        With --params: include the time to compress, measured on this CPU. Default: compression takes no time.
    set_
        Override a setting of the recipe, as section.key=value. May be repeated.
    json_
        Where to write the recommendation as JSON.
    """
    from trainingkit.cli.advise.arguments import AdviseOptions

    asked = AdviseOptions(
        recipe or model or data, workers, ranks, link, delay, lab, params, step, backward_share, time_codecs
    )
    asked.check()
    if params is not None:
        from trainingkit.advise.numbers import facts_of

        return _say(facts_of(asked.numbers()), None, json_)
    from trainingkit.config.recipe import load_recipe, source_overrides

    overrides = [*(set_ or []), *([f"workers={workers}"] if workers is not None else [])]
    name = recipe or "default"
    loaded = load_recipe(name, [*source_overrides(name, model=model, data=data), *overrides])
    loaded.model_section().download()
    facts = _run_measurements(loaded, asked)
    return 0 if facts is None else _say(facts, loaded, json_)


def _run_measurements(recipe: Recipe, asked: AdviseOptions) -> Facts | None:
    """Run the measurements. Under an external launcher, ranks other than 0 return None."""
    from trainingkit.advise import run
    from trainingkit.advise.rank import Request, measure_recipe
    from trainingkit.cli.progress import progress
    from trainingkit.cluster.rank import find_place
    from trainingkit.core.status import Status

    place = find_place()
    if asked.lab is None:
        asked.check_ranks(recipe.workers if place.alone else place.world_size)
    with progress() as show:
        if asked.lab is not None:
            return run.in_a_lab(recipe, Request(), asked.lab_spec(), show=show)
        request = Request(asked.ranks, asked.stated_link())
        if place.alone:
            return run.on_this_host(recipe, request, workers=recipe.workers, show=show)

        def report(part: str, done: float) -> None:
            if place.rank == 0:
                show(Status(part, done))

        facts = measure_recipe(recipe, place, request, report)
    return facts if place.rank == 0 else None


def _say(facts: Facts, recipe: Recipe | None, json: Path | None) -> int:
    from trainingkit.cli.advise.output import print_advice, write_advice
    from trainingkit.sync.auto.advice import advise as advice_of
    from trainingkit.sync.auto.controller import ASKED_WORTH
    from trainingkit.sync.auto.levels import LOCAL_STEPS_WORTH
    from trainingkit.sync.section import SyncSection

    section = SyncSection() if recipe is None else recipe.sync
    worth = LOCAL_STEPS_WORTH if section.max_every is None else ASKED_WORTH
    found = advice_of(
        facts.situation, max_ratio=section.max_ratio, min_density=section.min_density, local_steps_worth=worth
    )
    print_advice(found, facts.notes, section)
    if json is not None:
        write_advice(found, facts.notes, section, json)
        sys.stdout.write(f"Written: {json}\n")
    return 0
