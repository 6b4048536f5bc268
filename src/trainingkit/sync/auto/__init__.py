"""The codec "auto", which picks the least lossy compression level whose traffic overlaps with compute.

policy           Gives the synchronizer the level of each step.
controller       Decides, using `observations` of past steps and a `forecast` for every level.
link_probe       Measures the link before the first step.
trusted_rate     Keeps small messages from overstating the link speed.
first_steps      Chooses the first levels on a slow link.
levels           Lists the available levels. `released_levels` has those of runs that began in version 0.1.
level_changes    Records which level was chosen at which step.
advice           Makes the same forecast before training, for `trainingkit advise`.
"""

from trainingkit.sync.auto.levels import LEVELS as LEVELS
from trainingkit.sync.auto.levels import Level as Level
