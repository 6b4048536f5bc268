"""The codec "auto", which picks the compression level that reaches the same quality soonest.

decision          Chooses the hosts, their shares and a level. The fastest host alone is always a candidate.
rule              Chooses a level. It is a pure function of the `forecast` of each level's step time.
extra_steps       Estimates the additional steps that each level costs. `measured_steps` is its generated table.
quality_floor     Measures the error of low ranks and long periods, and excludes them while it is large.
auto_policy       Decides when to apply the rule. `estimates` gives it the costs to assume before the first step.
policy_state      Holds the state of that policy, and reads the stored states of all releases.
policy            The interface through which a synchronizer gets each step's level, also for a fixed codec or a replay.
observations      Estimates the compute time from past steps, and detects a change of the link.
measurement       Times each step. `link_probe` measures the link before the first one, and on demand.
levels            Lists the available levels, and records which was chosen at which step.
bucket_formats    Chooses a number format for each bucket within a level's bytes.
traffic           Forecasts a running job on other hosts or links, for `status` and spares.
effects           Says in plain words when a level changes what the model learns.
advice            Applies the same rule before training, for `trainingkit advise`.
"""

from trainingkit.sync.auto.levels import LEVELS as LEVELS
from trainingkit.sync.auto.levels import Level as Level
