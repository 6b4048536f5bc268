"""Show what joining a run would cost this machine, and which code it would run: `join --dry-run`.

The preview opens no port, creates no run folder, and imports nothing that it receives. The run does not wait for it.
"""

from __future__ import annotations

import contextlib
import shlex
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from trainingkit.cluster.channel import printable
from trainingkit.cluster.network import Address
from trainingkit.config.local_settings import flatten
from trainingkit.core import hub, toml
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.logging import print_line
from trainingkit.core.units import format_bytes, format_plural, format_rate, format_seconds
from trainingkit.integrations.scripts.sharing.sent_files import PROJECT
from trainingkit.integrations.scripts.workload import describe_script
from trainingkit.launch.hosts.access import Preview, joining_host, warn_of_differences
from trainingkit.launch.hosts.invitations import NO_PORT, InviteOptions
from trainingkit.launch.hosts.offer import Offer, locate_inputs, named_code, shared_model_urls, without_replaced_data
from trainingkit.launch.hosts.pace import RunPace
from trainingkit.launch.hosts.received_urls import foreign_urls
from trainingkit.launch.hosts.retry import JoinRetry
from trainingkit.launch.sharing.shared_data import MODEL_SETTINGS, FileEntry, browse_files

HOUR_S = 3600
FP32_BYTES = 4
MAX_CODE_BYTES = 100_000_000
CODE_SUFFIXES = (".py", ".pyi", ".pth", ".sh", ".ipynb", ".toml", ".yaml", ".yml", ".cfg", ".ini", ".jinja", ".so")
"""The files that a preview downloads, besides executable ones and the script itself."""
SMALL_BYTES = 100_000
"""It also downloads any other file up to this size that the owner has named, such as a JSON configuration."""


def preview_run(target: Address | InviteOptions, overrides: Sequence[str], *, max_bytes: int) -> None:
    """Connect to the run, and print its time, downloads, traffic and code.

    Args:
        max_bytes: The value of `--max-data`.
    """
    max_upload = 0.0
    if isinstance(target, InviteOptions):
        if target.invitation is None:
            advice = "Get the invitation from the machine that starts the run, and pass it."
            raise ConfigError("`--dry-run` needs a run to look at.", field="--dry-run", next_step=advice)
        max_upload = target.max_upload
        target = replace(target, listen=NO_PORT, public=None)
    with joining_host(target, timeout_s=JoinRetry.from_overrides(overrides).no_contact_s) as access:
        preview = access.preview()
        offer = access.with_reachable_data(preview.offer)
        if offer.script is None:
            rows = dict(_describe_recipe(offer, overrides, max_bytes, is_trusted=not isinstance(target, InviteOptions)))
        else:
            print_line(describe_script(offer.script))
            rows = dict(_fetch_code(offer, max_bytes))
    rows = {"Time": describe_time(preview.pace), "Traffic": describe_traffic(preview.pace, max_upload), **rows}
    _print_rows(preview, rows)
    warn_of_differences(offer)
    if offer.refusal:
        print_line(printable(f"Warning: {offer.refusal}"))
    consent = ", and with --allow-code" if offer.script or named_code(offer.recipe) else ""
    print_line(f"Nothing has run. To join, repeat the command without --dry-run{consent}.")


def describe_time(pace: RunPace) -> str:
    """Say how long the run continues at its present speed."""
    if not (pace.step_s and pace.total_steps):
        length = f" The run has {pace.total_steps} steps." if pace.total_steps else ""
        return f"not known before the run has timed its steps.{length}"
    left_s = max(1, round(pace.step_s * (pace.total_steps - pace.step)))
    position = f"step {pace.step} of {pace.total_steps}"
    return f"about {format_seconds(left_s)} left without this machine ({position})"


def describe_traffic(pace: RunPace, max_upload: float) -> str:
    """Say how much this machine would send and receive. `max_upload` is in bytes per second, or 0 for no limit."""
    if not (pace.step_s and pace.trainable):
        text = "not known before the run has timed its steps"
    elif pace.hosts > 1 and pace.sent_bytes:
        text = f"about {format_bytes(HOUR_S * pace.sent_bytes / pace.step_s)} per hour in each direction"
    else:
        # A second machine of the same speed halves the step, and sends at most the whole gradient.
        per_hour = HOUR_S * FP32_BYTES * pace.trainable / (pace.step_s / 2)
        text = f"up to about {format_bytes(per_hour)} per hour in each direction, and less on a slow link"
    if not max_upload:
        return f"{text}. To limit the upload, add --max-upload RATE."
    return f"{text}. At {format_rate(max_upload)}, the upload is at most {format_bytes(HOUR_S * max_upload)} per hour."


def _print_rows(preview: Preview, rows: dict[str, str]) -> None:
    lines = [f"{preview.host_name} invites this machine to the run {preview.offer.run_name}."]
    lines += [f"  {name + ':':<10}{text}" for name, text in rows.items()]
    # A name that the other host has chosen must not add a row.
    print_line("\n".join(printable(line).replace("\n", "\\n") for line in lines))


def _describe_recipe(
    offer: Offer, overrides: Sequence[str], max_bytes: int, *, is_trusted: bool = False
) -> Iterator[tuple[str, str]]:
    """Yield the rows about a recipe's downloads and code."""
    explicit = flatten(toml.apply_overrides({}, overrides))
    table = without_replaced_data(offer.recipe, explicit)
    located, missing = locate_inputs(table, explicit, {}, None if is_trusted else offer.digests)
    missing |= shared_model_urls(offer, explicit)
    urls = foreign_urls(table, {*explicit, *missing}, {})
    downloads = []
    lacking = []
    for key, path in missing.items():
        if offer.data is None or key not in offer.data.keys:
            lacking.append(path.name)
            continue
        with browse_files(offer.data.address, [key]) as files:
            n_bytes = sum(entry.n_bytes for entry in files.entries)
        kind = "model" if key in MODEL_SETTINGS else "data"
        downloads.append(f"the {kind} {path.name} ({_describe_size(n_bytes, max_bytes)})")
    settings = flatten(offer.recipe)
    for section in ("model", "data"):
        key = f"{section}.path"
        is_on_hub = key in settings and not any(key in paths for paths in (explicit, located, missing, urls))
        if is_on_hub:
            downloads.append(_describe_hub_input(section, str(settings[key]), settings.get(f"{section}.revision")))
    yield "Download", "; ".join(downloads) or "nothing"
    if lacking:
        yield "Missing", f"{', '.join(lacking)}, which the run does not share. Ask for a copy."
    if urls:
        yield "Buckets", f"{', '.join(urls.values())}, which an invited machine reads only if you name them."
    code = [f"{key} = {located.get(key, value)}" for key, value in named_code(offer.recipe).items()]
    yield "Code", "; ".join(code) or "none. Only TrainingKit's own trainer runs."


def _describe_hub_input(section: str, name: str, revision: str | None) -> str:
    size = "size not known"
    if section == "model":
        with contextlib.suppress(TrainingKitError, OSError):
            source = hub.resolve(name, field="model.path", revision=revision, files=["config.json"])
            missing_bytes = hub.missing_weight_bytes(name, source.path)
            if missing_bytes:
                size = format_bytes(missing_bytes)
            elif hub.matching_files(source.path, hub.WEIGHT_FILES):
                size = "already on this machine"
    return f"the {section} {name} from the Hugging Face Hub ({size})"


def _describe_size(n_bytes: int, max_bytes: int) -> str:
    return format_bytes(n_bytes) + (", which exceeds --max-data" if n_bytes > max_bytes else "")


def _fetch_code(offer: Offer, max_bytes: int) -> Iterator[tuple[str, str]]:
    """Download a script's code into a new temporary folder, and yield the rows about it."""
    assert offer.script is not None
    keys = [*offer.script.digests, *([PROJECT] if offer.script.layout.project_files else [])]
    if offer.data is None or not keys:
        yield "Code", "the installed program above. The run sends no files."
        return
    with browse_files(offer.data.address, keys) as files:
        entries = files.entries_by_name()
        total = _describe_size(sum(entry.n_bytes for entry in entries.values()), max_bytes)
        yield "Download", f"{format_plural(len(entries), 'file')} ({total}), and whatever the script downloads"
        names = [name for name, entry in entries.items() if _is_readable(name, entry, is_named=name in keys)]
        if sum(entries[name].n_bytes for name in names) > min(max_bytes, MAX_CODE_BYTES):
            yield "Code", "too large to preview. Ask for a copy."
            return
        folder = Path(tempfile.mkdtemp(prefix="trainingkit-preview-"))
        files.receive_named(folder, {name: entries[name] for name in names})
    yield "Code", f"{format_plural(len(names), 'file')} to read in {shlex.quote(str(folder))}"


def _is_readable(name: str, entry: FileEntry, *, is_named: bool) -> bool:
    return name.endswith(CODE_SUFFIXES) or entry.is_executable or (is_named and entry.n_bytes <= SMALL_BYTES)
