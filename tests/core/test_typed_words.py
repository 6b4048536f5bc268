"""Numbers, quantities and choices are parsed from their common spellings."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.config.recipe import load_recipe, resolved_text
from trainingkit.core import units
from trainingkit.core.choices import match_choice, parse_bool
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section, check
from trainingkit.core.toml import apply_overrides
from trainingkit.core.units import listen_for_readings, parse_number


class PythonText(Section):
    """A config section with a path, a reference to a Python object, and free-form arguments."""

    path: str
    ref: str
    args: dict[str, Any]


READ = {
    units.parse_count: {
        7e9: ["7B", "7b", "7 billion", "7_000_000_000", "7e9", "7bn", "7B params"],
        1024: ["1024", "1.024k", "1_024", "1024 samples"],
        350e6: ["350M", "350m", "350 million", "0.35B"],
        0.001: [".001", "1e-3"],
    },
    units.parse_seconds: {
        2.5: ["2.5 sec", "2.5", "2500 ms", "2.5 seconds"],
        300.0: ["5 minutes", "5min", "5m", "5 MIN", "0:05:00"],
        86400.0: ["24 hours", "1d", "1 day", "24h", "1-00:00:00"],
        500e-6: ["500 µs", "500 μs", "500us", "0.5 ms"],
        0.02: ["20 MS", "20ms", "20 msec"],
        5400.0: ["1h30m", "1 h 30 min", "1.5 hours", "1:30:00", "90 minutes"],
    },
    units.parse_bytes: {
        64e6: ["64M", "64 MB", "64MB", "0.064G", "6.4e4 kB"],
        8.2e9: ["8.2GB"],
        2**30: ["1GiB", "1 Gi", "1024 MiB"],
    },
    units.parse_rate: {
        10e9: ["10Gbps", "10gbps", "10G", "10GbE", "10 Gbit/s", "1.25 GB/s", "10000 Mbit/s", "10 gigabit ethernet"],
        100e6: ["100mbit", "100 Mb/s", "100Mbps", "100 Mbit/sec", "100 megabits per second", "12.5 MBps"],
    },
    units.parse_share: {0.01: ["1%", "0.01", "1 %", "1/100", "1 percent"], 0.025: ["2.5 %"]},
}
REFUSED = {
    units.parse_count: ["", "many", "7 parsecs", "-3", "12 34", "1,2,3", "9" * 100, "1e999999999", "10\u00b2"],
    units.parse_seconds: ["soon", "-1s", "5 5", "1m 1m", "3 min h"],
    units.parse_bytes: ["64 X", "big", "2 GB x", "8 Gbit"],
    units.parse_rate: ["100", "100mbps", "100 mb/s", "10GB", "5mbit 6mbit", "nan mbit"],
    units.parse_share: ["x", "1/0", "5 kg"],
}


@pytest.mark.parametrize("reader", READ, ids=lambda reader: reader.__name__)
def test_equivalent_spellings_parse_to_the_same_value(reader):
    read = {text: reader(text, field="x") for texts in READ[reader].values() for text in texts}
    assert read == {text: pytest.approx(value) for value, texts in READ[reader].items() for text in texts}


@pytest.mark.parametrize("reader", REFUSED, ids=lambda reader: reader.__name__)
def test_ambiguous_value_error_names_the_field_and_gives_an_example(reader):
    for text in REFUSED[reader]:
        with pytest.raises(ConfigError) as caught:
            reader(text, field="--option")
        assert caught.value.field == "--option" and caught.value.expected and caught.value.next_step, text


@settings(max_examples=200)
@given(st.decimals(0, 10**9, places=2))
def test_numbers_are_parsed_exactly(number):
    assert parse_number(str(number)) == number


@pytest.mark.parametrize("number", ["1,024", "2,5", "12,34,567", "1.024,5"])
def test_commas_are_refused_with_advice(number):
    units_of = {units.parse_count: "M", units.parse_seconds: "s", units.parse_bytes: "GB", units.parse_rate: "Mbit"}
    for reader, unit in (units_of | {units.parse_share: "%"}).items():
        with pytest.raises(ConfigError, match="without a comma"):
            reader(number + unit, field="x")
    for key in ("run.steps", "optimizer.lr", "run.grace_s", "snapshot.every"):
        with pytest.raises(ConfigError, match="without a comma") as caught:
            load_recipe("default", [f"{key}={number}"])
        assert caught.value.field == key


def test_choices_accept_any_case_and_common_aliases():
    assert match_choice("BFloat16", ["bf16", "fp16", "fp32"]) == "bf16"
    assert match_choice("Full", ["none", "full"]) == "full"
    assert match_choice("GPU", ["auto", "cpu", "cuda"]) == "cuda"
    assert match_choice("fp64", ["bf16", "fp16"]) is None
    assert [parse_bool(text) for text in ("True", "yes", "ON", "0", "No", "maybe")] == [
        True,
        True,
        True,
        False,
        False,
        None,
    ]


OVERRIDES = [
    ("name=20241217", lambda r: r.name, "20241217"),
    ("name=2024-05-01", lambda r: r.name, "2024-05-01"),
    ("optimizer.lr=.001", lambda r: r.optimizer_section().lr, 0.001),
    ("run.steps=1e3", lambda r: r.run.steps, 1000),
    ("run.steps=1_024", lambda r: r.run.steps, 1024),
    ("run.grace_s=2 min", lambda r: r.run.grace_s, 120.0),
    ("journal.queue_mb=64 MB", lambda r: r.journal.queue_mb, 64.0),
    ("run.device=CUDA", lambda r: r.run.device, "cuda"),
    ("precision.compute=BFloat16", lambda r: r.precision.compute, "bf16"),
    ("sync.normalise=Yes", lambda r: r.sync.normalise, True),
    ("optimizer.kind=AdamW", lambda r: r.optimizer["kind"], "adamw"),
    ("sync.codec=All|Int4", lambda r: r.sync.codec, "all|int4(block=64)"),
    ("sync.codec=None", lambda r: r.sync.codec, "none"),
    ("snapshot.every=1e2", lambda r: r.snapshot.every, 100),
]


@pytest.mark.parametrize(("override", "setting", "value"), OVERRIDES, ids=[row[0] for row in OVERRIDES])
def test_settings_accept_human_readable_values(tmp_path, override, setting, value):
    """The same spellings work as command-line options and as quoted strings in a file."""
    found = setting(load_recipe("default", [override]))
    assert (found, type(found)) == (value, type(value))
    keys, text = override.split("=", 1)
    section, _, key = keys.rpartition(".")
    file = tmp_path / "recipe.toml"
    file.write_text(f'extends = "default"\n{f"[{section}]" if section else ""}\n{key} = "{text}"\n')
    assert setting(load_recipe(str(file))) == value


def test_text_keeps_its_spelling_and_other_numbers_stay_numbers():
    table = apply_overrides({}, ["data.path=0x10", "data.args.n=3", 'data.ref="1e3"'])
    section = check(PythonText, table["data"])
    assert (section.path, section.args["n"], section.ref) == ("0x10", 3, "1e3")


def test_interpreted_values_are_reported_once():
    lines: list[str] = []
    with listen_for_readings(lines.append):
        load_recipe("default", ["run.steps=1k", "run.log_every=5", "run.device=cpu"])
    assert lines == ["steps '1k': 1000"]


def test_tilde_expands_to_the_home_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "books").mkdir()
    (tmp_path / "books" / "a.txt").write_text("A book. " * 500)
    recipe = load_recipe("default", ["data.kind=text", "data.path=~/books", "run.folder=~/run"])
    assert recipe.data_section().path == str(tmp_path / "books")
    assert recipe.run.folder == tmp_path / "run"
    resolved = tmp_path / "resolved.toml"
    resolved.write_text(resolved_text(recipe))
    assert load_recipe(str(resolved)).data_section() == recipe.data_section()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_recipe_loads_in_common_editor_encodings(tmp_path, encoding):
    file = tmp_path / "recipe.toml"
    file.write_bytes('extends = "default"\r\nname = "größe"\r\n'.encode(encoding))
    assert load_recipe(str(file)).name == "größe"


def test_deeply_nested_recipe_is_refused(tmp_path):
    file = tmp_path / "recipe.toml"
    file.write_text("a = " + "[" * 5000 + "]" * 5000)
    with pytest.raises(ConfigError, match="nested too deeply"):
        load_recipe(str(file))


@pytest.mark.parametrize(
    ("key", "text", "expected"),
    [
        ("eval.samples", "1k", 1000),
        ("eval.first_step", "1k", 1000),
        ("snapshot.every", "1k", 1000),
        ("snapshot.every", "5m", "5m"),
        ("snapshot.every", "Auto", "auto"),
        ("snapshot.staging", "Auto", "auto"),
        ("snapshot.max_interval", "Off", "off"),
        ("sync.islands", "Off", "off"),
    ],
)
def test_settings_with_several_types_accept_the_common_spellings(key: str, text: str, expected: object) -> None:
    table, name = key.split(".")
    assert getattr(getattr(load_recipe("default", [f"{key}={text}"]), table), name) == expected


def test_error_for_a_setting_with_several_types_names_the_key_and_each_type() -> None:
    with pytest.raises(ConfigError) as caught:
        load_recipe("default", ["eval.samples=lots"])
    assert (caught.value.field, caught.value.expected) == ("eval.samples", "a valid integer, or 'auto'")
    assert "more after" not in caught.value.problem
