"""What every benchmark in `bench.suite` must do, and that one new file there is a complete command."""

from __future__ import annotations

import importlib
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import cyclopts
import pytest

from ranks.cli import run_cli
from support.pretrained import tiny_chat_model
from trainingkit import cli
from trainingkit.core.errors import DataError
from trainingkit.core.files import cache_folder
from trainingkit_lab.bench import suite
from trainingkit_lab.bench.benchmark import benchmark_names, load_benchmark, module_name, read_help
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.tasks import debian_folder, resnet

NAMES = benchmark_names()
NEEDS: dict[str, str] = {"precision": "has_images", "papers": "has_images"}
NEEDS |= {"balance": "can_limit_cpu", "chaos": "can_lab", "exchange": "can_lab", "finetune": "tiny_default_model"}
NEEDS |= {"network": "can_lab", "images": "has_torchvision"}
NEEDS |= {"efficiency": "can_lab_with_cpu_limits", "layouts": "can_lab_with_cpu_limits"}
NEEDS |= {"headline": "cached_scratch_curve", "scale": "can_lab", "cluster": "can_lab_with_cpu_limits"}
"""The fixture that provides what a benchmark's smallest run needs, or skips it."""
HEAVY = {"torch", "transformers", "plotly", "numpy", "jinja2"}

TOY = '''"""Add some numbers.

Examples:
  trainingkit bench toy-sum --terms 1,2
"""

from typing import Annotated

from pydantic import Field

from trainingkit_lab.bench import Interval
from trainingkit_lab.bench.benchmark import Benchmark, Flag, Settings, one_of
from trainingkit_lab.bench.result import make_check, make_result
from trainingkit.core.status import Status


class ToySettings(Settings):
    terms: tuple[float, ...] = (1.0, 2.5)
    """The numbers to add."""
    repeat_count: int = Field(default=1, ge=1)
    """How often they are added."""
    scale: Annotated[str, one_of(["full", "tiny"])] = "full"
    """Ignored."""
    set_: list[Annotated[str, one_of(["a", "b,c"])]] | None = None
    """Ignored, too."""
    quick: Flag = False
    """Also ignored."""


def measure(settings, context):
    context.show(Status("adding"))
    return settings.repeat_count * sum(settings.terms)


def summarize(settings, total):
    return make_result("toy-sum", checks=[make_check("sum", Interval.exact(total), "<= 5")], rows=[{"sum": total}])


BENCHMARK = Benchmark(ToySettings, measure, summarize, smallest="--terms 1")
'''
Toy = Callable[..., tuple[object, str, str]]


def parse(name: str, words: list[str]) -> dict[str, object]:
    """Return the options that the command line passes to a benchmark."""
    return cli.make_app().parse_args(["bench", name, *words], exit_on_error=False)[1].arguments


@pytest.mark.parametrize("name", NAMES)
def test_benchmark_help_matches_the_docstring_and_describes_each_option(name: str) -> None:
    assert read_help(name) == (importlib.import_module(module_name(name)).__doc__ or "").strip()
    assert [key for key, field in load_benchmark(name).settings.model_fields.items() if not field.description] == []


@pytest.mark.parametrize("name", NAMES)
def test_benchmark_defaults_and_example_arguments_are_valid(name: str) -> None:
    benchmark = load_benchmark(name)
    examples = [line for line in read_help(name).splitlines() if line.startswith(f"  trainingkit bench {name}")]
    assert examples
    for words in ([], shlex.split(benchmark.smallest), *(shlex.split(line)[3:] for line in examples)):
        benchmark.settings.from_options(parse(name, words))


def test_importing_the_benchmarks_loads_nothing_heavy() -> None:
    code = f"import sys\nfor name in sys.argv[1:]:\n __import__(name)\n assert not {HEAVY} & set(sys.modules), name"
    subprocess.run([sys.executable, "-c", code, *map(module_name, NAMES)], check=True)


@pytest.mark.parametrize(
    ("words", "unwanted"), [([], "trainingkit_lab.bench"), (["bench"], "trainingkit_lab.bench.suite.")]
)
def test_help_lists_benchmarks_without_importing_them(words: list[str], unwanted: str) -> None:
    code = "import sys, trainingkit.cli\ntry:\n trainingkit.cli.main()\nfinally:\n print(*sys.modules, file=sys.stderr)"
    ended = subprocess.run([sys.executable, "-c", code, *words, "--help"], check=True, capture_output=True, text=True)
    assert [module for module in ended.stderr.split() if module.startswith(unwanted)] == []


@pytest.fixture
def has_images() -> None:
    """Skip the test unless the ResNet task's image data set is available."""
    try:
        debian_folder(resnet.PACKAGE, resnet.FOLDER, cache_folder("tasks"))
    except DataError as error:
        pytest.skip(error.problem)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", NAMES)
def test_minimal_benchmark_run_writes_json_and_html(name: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    if name in NEEDS:
        request.getfixturevalue(NEEDS[name])
    benchmark = load_benchmark(name)
    words = ["bench", name, *shlex.split(benchmark.smallest)]
    ended = run_cli([*words, "--json", "result.json", "--page", "page.html"], cwd=tmp_path, deadline_s=840)
    assert (tmp_path / "page.html").exists() and (tmp_path / "result.json").exists(), ended.stderr
    result = read(tmp_path / "result.json")
    assert (result.bench, result.command) == (name, shlex.join(["trainingkit", *words]))
    assert result.settings and (result.rows or result.checks)
    assert ended.code == (0 if benchmark.passed(result) else 1), ended.stderr


@pytest.fixture
def has_torchvision() -> None:
    """Skip the test unless torchvision is installed."""
    pytest.importorskip("torchvision")


@pytest.fixture
def can_limit_cpu() -> None:
    """Skip the test unless it runs as root, which CPU limits require."""
    if os.geteuid() != 0:
        pytest.skip("CPU limits need root")


@pytest.fixture
def can_lab_with_cpu_limits(can_lab: None, can_limit_cpu: None) -> None:
    """Skip the test unless a netlab with CPU limits can be created on at least two cores."""
    if len(os.sched_getaffinity(0)) < 2:
        pytest.skip("unequal hosts need two cores")


@pytest.fixture
def tiny_default_model(tmp_path: Path) -> None:
    """Put a tiny model into the folder that is named like the default model, so that nothing is downloaded."""
    (folder := tmp_path / load_benchmark("finetune").settings().model).parent.mkdir()
    tiny_chat_model(tmp_path / "tiny", max_position_embeddings=8192).rename(folder)  # the default model's context


@pytest.fixture
def cached_scratch_curve(tmp_path: Path, can_lab: None) -> None:
    """Cache a made-up loss curve, since a real one takes minutes and step times alone give the headline no row."""
    from trainingkit_lab.bench.curves import Run
    from trainingkit_lab.bench.result import write_cached
    from trainingkit_lab.bench.suite.headline.cases import PLANS
    from trainingkit_lab.bench.suite.headline.measurements import Cache

    job = PLANS["scratch"].rivals[0]
    curve = Run(losses=[[0, 5.0], [job.trial.steps, 1.0]], sent_bytes=0, clock_s=[0.0] * (job.trial.steps + 1))
    write_cached(Cache(tmp_path / "cache").curve_path(job), curve)


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Iterator[Toy]:
    """Add a toy benchmark to the suite, and yield a function that runs `trainingkit bench` with given arguments."""
    (tmp_path / "toy_sum.py").write_text(TOY)
    monkeypatch.setattr(suite, "__path__", [*suite.__path__, str(tmp_path)])
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.chdir(tmp_path)

    def run(*words: str) -> tuple[object, str, str]:
        monkeypatch.setattr(sys, "argv", ["trainingkit", "bench", *words])
        with pytest.raises(SystemExit) as ended:
            cli.main(sys.argv[1:])
        return ended.value.code, *capfd.readouterr()

    yield run
    sys.modules.pop(module_name("toy-sum"), None)


def test_new_benchmark_module_is_listed_and_has_help(toy: Toy) -> None:
    assert "Add some numbers." in toy("--help")[1]
    shown = toy("toy-sum", "--help")[1]
    for text in ("--terms 1,2", "Exits with 0", "The numbers to add. [default: 1,2.5]", "--repeat-count", "--page"):
        assert text in shown
    assert "--no-quick" not in shown and "--empty-set" not in shown


def test_new_benchmark_module_runs_and_records_settings(toy: Toy, tmp_path: Path) -> None:
    words = ["toy-sum", "--terms", "1, 3", "--scale", "TINY", "--set", "a", "--set", "b,c", "--quick"]
    code, stdout, stderr = toy(*words, "--json", "toy.json", "--page=toy.html")
    assert code == 0 and "Result: toy.json\nPage: toy.html\n" in stdout and "adding" in stderr
    result = read(tmp_path / "toy.json")
    assert result.command == shlex.join(["trainingkit", "bench", *words]) and result.rows == [{"sum": 4.0}]
    assert result.settings == {"terms": [1, 3], "repeat_count": 1, "scale": "tiny", "set": ["a", "b,c"], "quick": True}
    assert "toy-sum bench" in (tmp_path / "toy.html").read_text()
    assert toy("toy-sum", "--repeat-count", "2")[0] == 1


@pytest.mark.parametrize(
    ("option", "value", "advice"),
    [
        ("--repeat-count", "0", "greater than or equal to 1"),
        ("--terms", "1,x", "number"),
        ("--scale", "tinny", "'tiny'?"),
        ("--set", "d", "one of a; b,c"),
    ],
)
def test_an_invalid_value_names_its_option(toy: Toy, option: str, value: str, advice: str) -> None:
    code, _, stderr = toy("toy-sum", option, value)
    assert code == 2 and f"field:     {option}\n" in stderr and advice in stderr


def test_an_unknown_option_is_refused() -> None:
    with pytest.raises(cyclopts.UnknownOptionError):
        parse("codec", ["--sise", "1MiB"])
