"""Check the paths to which a run's settings make it write.

This happens when a run starts, and not when its settings are parsed, because earlier releases have stored such URLs.
"""

from __future__ import annotations

from trainingkit.config.schema import KitConfig
from trainingkit.core import toml
from trainingkit.core.files import check_local_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import choose
from trainingkit.trackers import TRACKERS


def check_output_paths(config: KitConfig, run: RunFolder | None = None) -> None:
    """Raise `ConfigError` if the run folder or a tracker's folder is a URL, unless a stored run already uses it.

    Args:
        run: The run folder, if it has been chosen in another way than by `run.folder`.
    """
    if run is None and config.run.folder is not None:
        check_local_path(config.run.folder, field="run.folder")
        run = RunFolder(config.run.folder)
    for table in config.trackers:
        for key, path in choose(TRACKERS, table, field="trackers").output_paths().items():
            if not _is_stored(run, key, path):
                check_local_path(path, field=f"trackers.{key}")


def _is_stored(run: RunFolder | None, key: str, path: str) -> bool:
    if run is None or not run.recipe.is_file():
        return False
    return any(table.get(key) == path for table in toml.read(run.recipe).get("trackers", ()))
