"""Check a `[sync]` section without starting any workers, for a dry run and for the planner."""

from __future__ import annotations

from pathlib import Path

from trainingkit.sync.auto.bucket_formats import check_adaptive
from trainingkit.sync.auto.levels import read_changes
from trainingkit.sync.auto.policy import AutoSettings, check_auto_settings
from trainingkit.sync.build_local import flat_exchange_groups
from trainingkit.sync.every import AUTO_EXCHANGE
from trainingkit.sync.options import SyncOptions
from trainingkit.sync.section import SyncSection
from trainingkit.sync.transport import check_islands


def check_sync(section: SyncSection, replicas: int) -> None:
    """Raise the ConfigError with which this many replicas would refuse the settings."""
    setting = section.setting
    if setting.local_steps is not None:
        options = SyncOptions(warmup_steps=section.warmup_steps, normalise=section.normalise, adaptive=section.adaptive)
        options.check_for_local_steps()
    if replicas == 1 or setting.is_plain:
        return
    if setting.local_steps is None:
        replay = Path(section.replay) if section.replay else None
        auto = AutoSettings(max_ratio=section.max_ratio, min_density=section.min_density, replay=replay)
        check_auto_settings(setting.message_codec, section.warmup_steps, normalise=section.normalise, auto=auto)
        if replay is not None:
            read_changes(replay)
        if section.adaptive and not setting.is_auto:
            check_adaptive(setting.message_codec, normalise=section.normalise)
    elif setting.local_steps.every.exchange != AUTO_EXCHANGE:
        flat_exchange_groups(setting.local_steps.every.exchange, replicas)
        return  # A named exchange ignores the islands.
    if not isinstance(section.islands, str):
        check_islands(section.islands, replicas)
