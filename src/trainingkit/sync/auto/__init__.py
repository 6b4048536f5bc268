"""The codec "auto", which picks the least lossy compression level whose traffic overlaps with compute.

policy            Gives the synchronizer the level of each step, also for a fixed codec or a replay.
controller        Decides, using `observations` of past steps and a `forecast` for every level.
measurement       Times each step. `link_probe` measures the link before the first one.
levels            Lists the available levels, and records which was chosen at which step.
bucket_formats    Chooses a number format for each bucket within a level's bytes.
advice            Makes the same forecast before training, for `trainingkit advise`.
"""

from trainingkit.sync.auto.levels import LEVELS as LEVELS
from trainingkit.sync.auto.levels import Level as Level
