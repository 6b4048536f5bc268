"""Define what a benchmark is, and find the benchmarks in `bench.suite`.

The module or package `suite/NAME` is the command `trainingkit bench NAME`, with dashes for underscores. Its docstring
is the command's help, and its `BENCHMARK` names the settings, the measurement and the summary. Nothing else needs to be
registered. Because `--help` imports the module, it must import torch, numpy and the report only inside functions.
"""

from __future__ import annotations

import ast
import dataclasses
import importlib
import importlib.util
import pkgutil
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, ClassVar, Self, get_origin

from pydantic import AfterValidator, BeforeValidator, ConfigDict, ValidationInfo

from trainingkit.core.choices import match_choice, nearest
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import cache_folder
from trainingkit.core.section import Section, check
from trainingkit.core.status import ShowStatus, ignore_status
from trainingkit_lab.bench import suite
from trainingkit_lab.bench.result import Result, read, require_writable
from trainingkit_lab.bench.store import MeasurementStore, source_commit

NO_NEGATIVE = "no negative form"
Flag = Annotated[bool, NO_NEGATIVE]
"""A boolean option without a `--no-` form."""


class Settings(Section):
    """Base class of a benchmark's settings. Each field is an option, and its docstring is that option's help.

    A `tuple` field is one option with comma-separated values, and a `list` field is an option that may be repeated.
    """

    model_config = ConfigDict(use_attribute_docstrings=True, strict=False)

    UNRECORDED: ClassVar[tuple[str, ...]] = ("json_", "page")
    """The fields that only say where output goes. A result omits them from its command and its settings."""

    json_: Path | None = None
    """Write the result to this JSON file."""
    page: Path | None = None
    """Write an HTML report to this file."""

    @classmethod
    def from_options(cls, options: Mapping[str, Any]) -> Self:
        """Validate the values of command-line options, keyed by field name.

        Raises:
            ConfigError: For the first invalid value. It names the option.
        """
        values = {
            name: split_names(value) if isinstance(value, str) and cls.is_comma_separated(name) else value
            for name, value in options.items()
        }
        try:
            return check(cls, values)
        except ConfigError as error:
            name = (error.field or "").partition(".")[0]
            if name not in cls.model_fields:
                raise
            raise ConfigError(
                error.problem,
                field=option_name(name),
                found=error.found,
                expected=error.expected,
                next_step="Change it; --help describes each option.",
            ) from None

    @classmethod
    def is_comma_separated(cls, name: str) -> bool:
        """Return whether a field is a tuple or an optional tuple."""
        annotation = cls.model_fields[name].annotation
        return any(get_origin(kind) is tuple for kind in (annotation, *getattr(annotation, "__args__", ())))

    def refuse_unused(self, reasons: Mapping[str, str]) -> None:
        """Raise `ConfigError` if one of these fields differs from its default. A reason reads like "needs --task"."""
        for name, reason in reasons.items():
            if getattr(self, name) != type(self).model_fields[name].default:
                raise ConfigError(f"{option_name(name)} {reason}.", field=option_name(name), next_step="Remove it.")


class CachedSettings(Settings):
    """The settings of a benchmark that caches its measurements."""

    cache: Path | None = None
    """Where finished measurements are kept. Default: the user's cache folder."""

    def cache_folder(self, bench: str) -> Path:
        """Create the folder of the measurements and return it. Raise `ConfigError` if it is not writable."""
        require_writable(folder := (self.cache or cache_folder(bench)).expanduser().absolute())
        return folder


def option_name(field: str) -> str:
    """Return a field's command-line option, such as `--loss-steps` for `loss_steps` and `--json` for `json_`."""
    return "--" + field.rstrip("_").replace("_", "-")


def split_names(text: str) -> list[str]:
    """Split a list of names at the commas that are outside parentheses."""
    return [name.strip() for name in re.split(r",(?![^(]*\))", text) if name.strip()]


def one_of(choices: Iterable[str]) -> BeforeValidator:
    """Restrict a string setting to `choices`, ignoring case, as in `Annotated[str, one_of(SCALES)]`."""
    names = list(choices)

    def validate(value: object, info: ValidationInfo) -> str:
        return require_choice(str(value), names, option_name(info.field_name or ""))

    return BeforeValidator(validate)


def require_choice(name: str, choices: Iterable[str], option: str) -> str:
    """Return the choice that matches `name`, or raise a `ConfigError` that suggests the closest one."""
    names = list(choices)
    if (choice := match_choice(name, names)) is not None:
        return choice
    closest = nearest(name, names)
    raise ConfigError(
        f"`{option}` has no choice called {name!r}.",
        field=option,
        found=repr(name),
        expected="one of " + ("; " if any("," in each for each in names) else ", ").join(names),
        next_step=f"Did you mean {closest!r}?" if closest else "Choose one of these.",
    )


def parsed_by(parse: Callable[..., object]) -> AfterValidator:
    """Restrict a string setting to what `parse(text, field=option)` accepts. The setting remains a string."""

    def validate(text: str, info: ValidationInfo) -> str:
        parse(text, field=option_name(info.field_name or ""))
        return text

    return AfterValidator(validate)


@dataclass(frozen=True)
class Context:
    """The progress display and the command line that the CLI passes to a benchmark's `measure` function.

    Attributes:
        show: Displays progress.
        command: The command line that reproduces the run, without output options such as `--json`.
        store: Keeps finished measurements, and labels the result with their origins.
    """

    show: ShowStatus = ignore_status
    command: str = ""
    store: MeasurementStore = dataclasses.field(default_factory=MeasurementStore)


@dataclass(frozen=True)
class Benchmark[SettingsT: Settings, MeasuredT]:
    """The definition of a benchmark: its options, and the functions that measure and summarize it.

    Attributes:
        settings: The class from which the options, their help and the result's `settings` derive.
        measure: Takes the measurements.
        summarize: Turns them into checks and table rows.
        smallest: The options of the shortest run that still measures something. The contract test runs it.
        passed: Decides between the exit codes 0 and 1.
    """

    settings: type[SettingsT]
    measure: Callable[[SettingsT, Context], MeasuredT]
    summarize: Callable[[SettingsT, MeasuredT], Result]
    smallest: str
    passed: Callable[[Result], bool] = lambda result: result.holds

    def run(self, settings: SettingsT, context: Context | None = None) -> Result:
        """Measure, summarize, and record the command and settings in the result unless it already has a command."""
        context = context or Context()
        context = dataclasses.replace(context, store=MeasurementStore(context.command))
        source_commit()  # It is cached now, in case the checkout changes during the run.
        result = context.store.label(self.summarize(settings, self.measure(settings, context)))
        if getattr(settings, "no_run", False) and not result.origins and settings.json_ and settings.json_.exists():
            return read(settings.json_)  # An empty cache must not erase a stored result.
        if result.command not in ("", context.command):  # It was derived from a stored result.
            return result
        values = settings.model_dump(mode="json", exclude=set(settings.UNRECORDED))
        recorded = {name.rstrip("_"): value for name, value in values.items()}
        return result.model_copy(update={"command": context.command, "settings": recorded})


def benchmark_names() -> list[str]:
    """Return the names of all benchmarks, without importing them."""
    return [module.name.replace("_", "-") for module in pkgutil.iter_modules(suite.__path__)]


def module_name(name: str) -> str:
    """Return the dotted name of a benchmark's module."""
    return f"{suite.__name__}.{name.replace('-', '_')}"


def load_benchmark(name: str) -> Benchmark[Any, Any]:
    """Import one benchmark."""
    return importlib.import_module(module_name(name)).BENCHMARK


def read_help(name: str) -> str:
    """Return the docstring of a benchmark's module without importing it, so that listing all benchmarks is quick."""
    docstring = re.search(r'""".*?"""', _source_path(name).read_text(encoding="utf-8"), re.DOTALL)
    return ast.literal_eval(docstring[0]).strip() if docstring else ""


def find_renderer(result: Result, part: str) -> Callable[..., Any] | None:
    """Return the function `part` from the `render` module of a result's benchmark, or None if there is none.

    A benchmark that is a package can replace or extend the generic presentation by defining any of these:

        tables(result) -> list[Table]                 replaces the table of rows
        plots(result) -> list[Figure]                 the plots of the HTML report
        cards(result) -> list[Card]                   further summary cards of the HTML report
        markdown(result, number) -> list[str]         replaces the tables of the `number`th result on a Markdown page
        pictures(result, number) -> dict[str, str]    SVG files for that page, by file name
    """
    if result.bench not in benchmark_names() or not _source_path(result.bench).with_name("render.py").exists():
        return None
    return getattr(importlib.import_module(f"{module_name(result.bench)}.render"), part, None)


def _source_path(name: str) -> Path:
    spec = importlib.util.find_spec(module_name(name))
    assert spec is not None and spec.origin is not None
    return Path(spec.origin)
