"""The codec strings for local steps: `stream(H)|codec`, `every(H, ...)|codec`, or a preset's name.

    every(30)|topk(0.0156)|int2  ->  every(30)|topk(density=0.0156, chunk=4096)|int2(block=64)|elias_fano

The default codec has 4 bits, and `none` means fp32. The presets are published configurations. Each names its paper and
says how this implementation differs. Parsing needs no torch, and `sync.modes.local` implements the algorithm.

The other prefix of a codec string is `hidden|`, which `sync.modes.hidden` implements.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, NoReturn, Self

from pydantic import Field, model_validator

from trainingkit.codec import Spec, parse
from trainingkit.codec.selections import SELECTIONS, TopK
from trainingkit.codec.size import is_low_rank
from trainingkit.codec.spec import bind_arguments, format_part, split_part
from trainingkit.core.choices import nearest
from trainingkit.core.errors import ConfigError
from trainingkit.core.registry import Registry
from trainingkit.core.section import Section, check
from trainingkit.exchange import EXCHANGES

__all__ = ["Every", "EverySpec", "Hidden", "parse_every", "split_hidden", "takes_local_steps"]

PRESETS: Registry[Callable[[], str]] = Registry("preset", "trainingkit.sync.every")
"""Maps a preset's name to a function that returns its codec string."""

Lookahead = Literal["trial", "half", "corrected", "none"]

NAME = "every"
STREAM = "stream"
HIDDEN = "hidden"
DENSE = "none"
FP32_CODEC = "all|fp32"
DEFAULT_CODEC = "all|int4"
KEPT_MESSAGE_LAG = 3
"""A stream with `keep` serves links that it nearly fills, on which small messages queue behind its fragments."""
FINAL_CODEC = "all|int2(block=256)"
"""Replaces a sparse codec in the final round of streaming, which must send all progress that the ranks have kept."""
SINGLE_STEP_CODEC = "all|int4(block=256)"
"""Replaces it when the ranks merge after every step, because the errors of two bits would add up."""
BOOLEANS = {"true": True, "false": False}
AUTO_EXCHANGE = "auto"
"""Chooses the exchange algorithm from the number of ranks and their islands."""


class Every(Section):
    """The settings of local steps.

    Args:
        steps: H, the number of steps between rounds.
        delay: If 1, a round is applied when the next one starts, so that it overlaps with training.
        tau: Steps between starting and applying a round. With 0, training waits for the round.
        fragments: Number of layer groups, whose rounds start H / fragments steps apart.
        outer_lr: The outer learning rate. With 1 and no momentum, the ranks' weights are averaged.
        outer_momentum: The outer optimizer's momentum.
        nesterov: Use Nesterov momentum, as in torch.optim.SGD.
        decay: Factor applied to the error-feedback residual after each round. The lost amount is reported.
        embeddings: Also compress embeddings and the output head with the codec, instead of bf16.
        exchange: The exchange algorithm, or "auto" to choose it from the number of ranks.
    """

    steps: int = Field(ge=1)
    delay: int = Field(default=0, ge=0, le=1)
    tau: int = Field(default=0, ge=0)
    fragments: int = Field(default=1, ge=1)
    outer_lr: float = Field(default=1.0, gt=0)
    outer_momentum: float = Field(default=0.0, ge=0, lt=1)
    nesterov: bool = False
    decay: float = Field(default=1.0, gt=0, le=1)
    embeddings: bool = False
    exchange: str = AUTO_EXCHANGE

    @property
    def lag(self) -> int:
        """Steps from the start of a sync round until it is applied."""
        return self.steps if self.delay else self.tau

    @property
    def message_lag(self) -> int:
        """The steps after which the ranks read each other's small messages, such as the loss."""
        return 1

    @property
    def kept_fraction(self) -> float:
        """The fraction of a round's unsent progress that stays in the rank's weights, instead of in its residuals."""
        return 0.0

    @property
    def is_mean(self) -> bool:
        """Whether the outer step simply averages the ranks' weights."""
        return self.outer_lr == 1.0 and self.outer_momentum == 0.0

    def offset(self, fragment: int) -> int:
        """Return the step, modulo the sync period, at which a group of layers starts its sync rounds."""
        return fragment * self.steps // self.fragments

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        def refuse(name: str, problem: str, expected: str, remedy: str) -> NoReturn:
            value = getattr(self, name)
            cause = ConfigError(problem, field=f"every.{name}", found=value, expected=expected, next_step=remedy)
            raise ValueError(problem) from cause

        if self.delay and self.tau:
            refuse("tau", "delay and tau cannot both be set.", "either delay=1 or tau=...", "Remove one of them.")
        if self.tau > self.steps:
            problem = "A round must be applied before the next one starts."
            expected = f"at most {self.steps}, the steps between two rounds"
            refuse("tau", problem, expected, "Lower tau, or raise the steps.")
        if self.fragments > self.steps:
            problem = "There are more fragments than steps between two rounds."
            expected = f"at most {self.steps}, so that each has a step of its own"
            refuse("fragments", problem, expected, "Lower fragments, or raise the steps.")
        if self.nesterov and not self.outer_momentum:
            problem, expected = "nesterov requires outer_momentum.", "outer_momentum above 0, for example 0.9"
            refuse("nesterov", problem, expected, "Set outer_momentum, or remove nesterov.")
        return self


class StreamArguments(Section):
    """The arguments of `stream(H)`.

    Args:
        steps: H. Each step sends one H-th of the weights.
        correct_lr: Raise the learning rate of Adam and Muon for the rank's smaller batch (`local_steps.lr_correction`).
        tau: Steps between sending a fragment and applying its mean. The ranks may be this many steps apart.
        keep: The fraction of the progress that the codec did not send which stays in the rank's weights.
        reply: The density of an owner's reply, if it differs from that of the top-k codec. Two ranks add their
            messages exactly, and need no reply.
        scale_mean: Above four replicas, multiply the mean by what the limit on `correct_lr` withholds
            (`local_steps.lr_correction.outer_rate`).
    """

    steps: int = Field(ge=1, le=1024)
    correct_lr: bool = True
    tau: int = Field(default=1, ge=1)
    keep: float = Field(default=0.0, ge=0, le=1)
    reply: float | None = Field(default=None, gt=0, le=1)
    scale_mean: bool = False


class Stream(Every):
    """The settings of `stream(H)`, which is `every(H, fragments=H, tau=1)` with three differences.

    The fragments have equal sizes, the codec applies to all parameters, and the learning rate is corrected.
    See `StreamArguments` for its settings.
    """

    tau: int = 1
    correct_lr: bool = True
    keep: float = 0.0
    reply: float | None = None
    scale_mean: bool = False

    @property
    def message_lag(self) -> int:
        """The delay, and with `keep` at least `KEPT_MESSAGE_LAG`."""
        return max(self.lag, KEPT_MESSAGE_LAG) if self.keep else self.lag

    @property
    def kept_fraction(self) -> float:
        """The setting `keep`."""
        return self.keep


@dataclass(frozen=True)
class EverySpec:
    """The settings of local steps and the codec for matrices. Without a codec, everything is sent in fp32."""

    every: Every
    codec: Spec | None

    @property
    def message_codec(self) -> str:
        """The codec string of the matrices in a sync round."""
        return str(self.codec or parse(FP32_CODEC))

    @property
    def dense_codec(self) -> str:
        """The codec string of a message that must cover every element."""
        return FINAL_CODEC if self.codec is not None and self.codec.selection.indexed else self.message_codec

    def __str__(self) -> str:
        """Format the codec string, with only the settings of `every` that differ from their defaults."""
        is_stream = isinstance(self.every, Stream)
        arguments = set((StreamArguments if is_stream else Every).model_fields) - {"steps"}
        given = self.every.model_dump(exclude_defaults=True, include=arguments)
        settings = [str(self.every.steps), *(f"{key}={str(value).lower()}" for key, value in given.items())]
        return (
            f"{STREAM if is_stream else NAME}({', '.join(settings)})|{self.codec if self.codec is not None else DENSE}"
        )


class Hidden(Section):
    """The settings of the prefix `hidden|`.

    Args:
        steps: K, the number of steps whose gradients form one exchange and one update.
        lookahead: How a rank predicts the weights during an exchange: by a trial step with its own gradient, or by
            repeating the latest update ("corrected"). "half" uses the trial step for the first half of the K steps, and
            then waits for the exchange. With "none", the next step waits for it.
    """

    steps: int = Field(default=1, ge=1, le=1024)
    lookahead: Lookahead = "trial"

    def __str__(self) -> str:
        if self.lookahead != "trial":
            return f"{HIDDEN}({self.steps}, lookahead={self.lookahead})"
        return HIDDEN if self.steps == 1 else f"{HIDDEN}({self.steps})"


def _parse_prefix[PrefixT: Section](kind: type[PrefixT], text: str, field: str) -> PrefixT:
    name, arguments = split_part(text, field=field)
    values = bind_arguments(kind, arguments, field=f"{field}.{name}")
    values |= {key: BOOLEANS.get(value.lower(), value) for key, value in values.items() if isinstance(value, str)}
    return check(kind, values, field=f"{field}.{name}")


def split_hidden(text: str, *, field: str = "codec") -> tuple[str, Hidden | None]:
    """Return a codec string without the prefix `hidden|`, and the settings of that prefix if it had one.

    >>> [split_hidden(text)[0] for text in ("hidden|all|int8", "hidden", "hidden|none", "none")]
    ['all|int8', 'all|int4', 'all|fp32', 'none']

    Raises:
        ConfigError: If the prefix is not followed by a codec that is sent at every step.
    """
    head, _, rest = (part.strip() for part in text.partition("|"))
    if head.partition("(")[0].strip() != HIDDEN:
        return text, None
    name = rest.partition("|")[0].partition("(")[0].strip()
    if name in (HIDDEN, NAME, STREAM, "auto", *PRESETS.names()):
        raise ConfigError(
            "The prefix 'hidden' must be followed by a codec that is sent at every step.",
            field=field,
            found=repr(text),
            expected="for example 'hidden|all|int4' or 'hidden|lowrank(32)|int4'",
            next_step="Name such a codec, or use 'auto' alone, which hides the exchange when that is faster.",
        )
    codec = FP32_CODEC if rest == DENSE else rest or DEFAULT_CODEC
    return codec, _parse_prefix(Hidden, head, field)


def takes_local_steps(text: str, *, field: str = "codec") -> bool:
    """Return whether a codec string is `stream(...)`, `every(...)` or a preset.

    Raises:
        ConfigError: If it looks like a misspelling of one, or adds settings to a preset.
    """
    name = text.partition("|")[0].partition("(")[0].strip()
    if name == HIDDEN:
        return False
    if name in (NAME, STREAM) or text.strip() in PRESETS.names():
        return True
    if name in PRESETS.names():
        raise ConfigError(
            f"The preset {name!r} does not accept settings or a codec.",
            field=field,
            found=repr(text),
            expected=repr(name),
            next_step=f"Edit its full form instead: {PRESETS.get(name)()!r}",
        )
    known = [*SELECTIONS.names(), *([] if "|" in text else [DENSE, "auto"])]
    suggestion = nearest(name, [NAME, STREAM, HIDDEN, *PRESETS.names(), *known])
    if name in known or suggestion is None or suggestion in known:
        return False
    raise ConfigError(
        f"There is no codec or preset called {name!r}.",
        field=field,
        found=repr(text),
        expected="a codec, hidden|codec, stream(H)|codec, every(H)|codec, or one of " + ", ".join(PRESETS.names()),
        next_step=f"Did you mean {suggestion!r}?",
    )


def parse_every(text: str | EverySpec, *, field: str = "codec") -> EverySpec:
    """Parse a codec string for which `takes_local_steps` is true.

    Raises:
        ConfigError: If a setting is unknown, missing, out of range or inconsistent, or the codec is invalid.
    """
    if isinstance(text, EverySpec):
        return text
    if text.strip() in PRESETS.names():
        text = PRESETS.get(text.strip())()
    head, _, rest = text.partition("|")
    name = head.partition("(")[0].strip()
    every = _parse_stream(head, field) if name == STREAM else _parse_prefix(Every, head, field)
    if every.exchange != AUTO_EXCHANGE:
        EXCHANGES.get(every.exchange, field=f"{field}.{NAME}.exchange")
    rest = rest.strip() or DEFAULT_CODEC
    codec = None if rest == DENSE else parse(rest, field=field)
    if codec is not None and is_low_rank(codec):
        raise ConfigError(
            "Local steps do not support lowrank.",
            field=field,
            found=repr(text),
            expected=f"all or topk after {name}(...)",
            next_step=f"Remove {name}(...), or use a codec such as '{name}(8)|all|int2'.",
        )
    reply_codec(every, codec, field=field)  # refuses a density that the codec cannot have
    return EverySpec(every, codec)


def _parse_stream(text: str, field: str) -> Stream:
    given = _parse_prefix(StreamArguments, text, field)
    if given.tau > given.steps:
        raise ConfigError(
            "A fragment must be applied before it is sent again.",
            field=f"{field}.{STREAM}.tau",
            found=given.tau,
            expected=f"at most {given.steps}, the period",
            next_step="Lower tau, or raise the period.",
        )
    if given.scale_mean and not given.correct_lr:
        raise ConfigError(
            "scale_mean continues the learning-rate correction, which is turned off.",
            field=f"{field}.{STREAM}.scale_mean",
            found="true, with correct_lr=false",
            next_step="Remove one of the two settings.",
        )
    return Stream(fragments=given.steps, embeddings=True, **given.model_dump())


def reply_codec(every: Every, codec: Spec | None, *, field: str = "codec") -> Spec | None:
    """Return the codec of an owner's reply, or None if the settings name no density for it.

    >>> spec = parse_every("stream(4, reply=1)|topk(0.03125)|int2")
    >>> str(reply_codec(spec.every, spec.codec))
    'all|int2(block=256)'

    Raises:
        ConfigError: If they name one for a codec without top-k selection.
    """
    if not isinstance(every, Stream) or every.reply is None:
        return None
    if codec is None or not isinstance(codec.selection, TopK):
        raise ConfigError(
            "Only a top-k codec can have a reply with another density.",
            field=f"{field}.{STREAM}.reply",
            found=f"{every.reply}, with {str(codec or DENSE)!r}",
            expected="for example 'stream(4, reply=0.125)|topk(0.03125)|int2'",
            next_step="Remove reply, or name such a codec.",
        )
    selection = "all" if every.reply == 1 else f"topk(density={every.reply}, chunk={codec.selection.chunk})"
    return parse(f"{selection}|{format_part(codec.names[1], codec.quantiser)}", field=f"{field}.{STREAM}.reply")


def is_sparse_stream(every: Every, codec: Spec | None) -> bool:
    """Return whether the ranks send only their largest changes, and keep a part of the others in their weights.

    Training then makes up for the other part, which is in the residuals. Adding all residuals at once would overshoot,
    so a merge averages only the ranks' weights, in a final round with `FINAL_CODEC`.
    """
    return every.kept_fraction > 0 and codec is not None and codec.selection.indexed


@PRESETS.register("local-sgd")
def local_sgd() -> str:
    """Return the settings of Local SGD, which averages the weights in fp32.

    Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019, arXiv:1805.09767. The paper does not prescribe
    the number of steps.
    """
    return "every(8)|none"


@PRESETS.register("diloco")
def diloco() -> str:
    """Return the published settings of DiLoCo: 500 steps of AdamW, then Nesterov on the mean of the fp32 differences.

    Douillard et al., "Distributed Low-Communication Training of Language Models", 2023, arXiv:2311.08105.
    """
    return "every(500, outer_lr=0.7, outer_momentum=0.9, nesterov=true)|none"


@PRESETS.register("intellect-1")
def intellect_1() -> str:
    """Return the settings of INTELLECT-1: DiLoCo with 100 local steps and 8-bit updates.

    Jaghouar et al., "INTELLECT-1 Technical Report", 2024, arXiv:2412.01152. The report uses 256 bins over six standard
    deviations without error feedback. This preset uses absmax int8 blocks with error feedback.
    """
    return "every(100, outer_lr=0.7, outer_momentum=0.9, nesterov=true)|all|int8"


@PRESETS.register("streaming-diloco")
def streaming_diloco() -> str:
    """Return the settings of Streaming DiLoCo: fragments of strided layers, applied 5 steps after they are sent.

    Douillard et al., "Streaming DiLoCo with overlapping communication", 2025, arXiv:2501.18512. Four fragments
    correspond to a twelve-layer model there. The paper uses fp4 without error feedback and mixes the local and global
    weights equally. This preset uses int4 blocks with error feedback, and adds the whole correction to the local ones.
    """
    return "every(100, tau=5, fragments=4, outer_lr=0.4, outer_momentum=0.9, nesterov=true)|all|int4"


@PRESETS.register("muloco-outer")
def muloco_outer() -> str:
    """Return the published outer optimizer of MuLoCo, with error feedback that decays by 0.9.

    Therien et al., "MuLoCo: Muon is a practical inner optimizer for DiLoCo", 2025, arXiv:2505.23725. This preset covers
    only the outer loop, so choose Muon as the optimizer in the recipe. It uses 4 bits, because `int2` is coarser than
    the paper's 2-bit format.
    """
    return "every(30, outer_lr=0.8, outer_momentum=0.9, nesterov=true, decay=0.9)|all|int4"


@PRESETS.register("sparseloco")
def sparseloco() -> str:
    """Return the settings of SparseLoCo: the largest 1.56% of each chunk in 2 bits, and no outer momentum.

    Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo", 2025, arXiv:2508.15706. Large published
    runs used densities of 1 to 3%. Unlike the paper, this preset sends vectors in bf16 and uses ternary `int2` instead
    of a lookup table. Shard owners also sparsify the sum again, unless `exchange=gather` is set.
    """
    return "every(30, decay=0.95, embeddings=true)|topk(density=0.015625, chunk=4096)|int2"
