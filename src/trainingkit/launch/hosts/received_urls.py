"""Keep a received recipe from choosing which buckets a joining host reads with its own credentials.

Otherwise a run's owner could name a lender's private bucket, and learn its contents from gradients or error messages.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Container, Iterator, Mapping
from typing import Any

from trainingkit.cluster.channel import printable
from trainingkit.config.local_settings import as_overrides, covered_by, flatten, setting_of
from trainingkit.core.errors import ConfigError
from trainingkit.core.url_files import SCHEMES
from trainingkit.launch.sharing.shared_data import MODEL_SETTINGS

_SCHEME = re.compile(rf"\b({'|'.join(SCHEMES)}):(/|$)")
"""Also finds the URLs that arise only later, from `70:s3://lab`, `./s3://lab`, or a path `s3:` with a subset."""
_TEXT_KEYS = ("name", "eval", "model.config", "data.system")
"""These are never opened, and may quote a URL."""
_PROVEN_KEYS = ("phase.run",)
"""A host downloads from an earlier run only if the recipe has the snapshot's exact time (see `locate_at_url`)."""
_REPLACED_KEYS = ("run.folder", "trackers")
"""A joining host has its own."""
_TRAINING_DATA = ("data.path", "data.extra_paths", "data.sources")


def foreign_urls(table: Mapping[str, Any], explicit: Container[str], previous: Mapping[str, str]) -> dict[str, str]:
    """Return the URLs in a recipe that this host's user has not chosen, keyed as in `input_paths`.

    Args:
        explicit: The settings that the user has given.
        previous: The URLs that this host has read in this run before.
    """
    urls = {}
    for setting, value in flatten(table).items():
        if setting in explicit or covered_by(setting, (*_TEXT_KEYS, *_PROVEN_KEYS, *_REPLACED_KEYS)):
            continue
        urls |= {key: text for key, text in _texts(setting, value) if _SCHEME.search(text)}
    return {key: url for key, url in urls.items() if previous.get(key) != url}


def require_own_data(urls: Mapping[str, str]) -> None:
    """Raise ConfigError if `foreign_urls` include the training data, which `data.per_host` leaves to each host."""
    for key, url in urls.items():
        if setting_of(key) in _TRAINING_DATA:
            raise ConfigError(
                "Each host of this run trains on its own data.",
                field=setting_of(key),
                found=printable(f"the first host's {url}"),
                next_step="Name this host's data, and join again with --data PATH.",
            )


def refuse_urls(urls: Mapping[str, str], table: Mapping[str, Any]) -> None:
    """Raise ConfigError if there are `foreign_urls`, and give the options that name them."""
    if not urls:
        return
    settings = list(dict.fromkeys(map(setting_of, urls)))
    advice = f"If the run's members may learn what is stored there, join again with: {_options_for(settings, table)}"
    if any(setting in MODEL_SETTINGS for setting in settings):
        advice = f"The first host can send its model with --share-model. {advice}"
    raise ConfigError(
        "The received recipe would read a bucket with this host's credentials.",
        field=printable(settings[0]),
        found=printable(", ".join(urls.values())),
        next_step=printable(advice),
    )


def _options_for(settings: list[str], table: Mapping[str, Any]) -> str:
    """Return the options of `join` that repeat these settings of a recipe."""
    values = flatten(table)
    # `--data` replaces the further paths too.
    has_one_path = not values.get("data.extra_paths")
    if not has_one_path and "data.path" in settings:
        settings = list(dict.fromkeys([*settings, "data.extra_paths"]))
    words = []
    for setting in settings:
        if setting == "model.path":
            words += ["--model", str(values[setting])]
        elif setting == "data.path" and has_one_path:
            words += ["--data", str(values[setting])]
        else:
            words += ["--set", *as_overrides({setting: values[setting]})]
    return shlex.join(words)


def _texts(key: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield every string in a setting's value, with its key."""
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _texts(f"{key}[{index}]", item)
    elif isinstance(value, Mapping):
        for name, item in value.items():
            yield from _texts(f"{key}.{name}", item)
