"""The codec "auto", which picks the mildest compression level whose exchange fits into a training step.

rule              Chooses a level. It is a pure function of the `forecast` of each level's step time.
extra_steps       Estimates the additional steps that each level costs a run from scratch.
auto_policy       Decides when to apply the rule. `estimates` gives it the costs to assume before the first step.
policy            The interface through which a synchronizer gets each step's level, also for a fixed codec or a replay.
observations      Estimates the compute time from past steps, and detects a change of the link.
measurement       Times each step. `link_probe` measures the link before the first one.
levels            Lists the available levels, and records which was chosen at which step.
bucket_formats    Chooses a number format for each bucket within a level's bytes.
advice            Applies the same rule before training, for `trainingkit advise`.
"""

from trainingkit.sync.auto.levels import LEVELS as LEVELS
from trainingkit.sync.auto.levels import Level as Level
