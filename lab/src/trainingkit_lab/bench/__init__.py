"""Benchmarks that time competing methods ("contenders") in alternation, and report ratios with confidence intervals.

`suite` holds the benchmarks, and `benchmark` says what one consists of. `workers` runs their functions on many ranks,
`paired` schedules the trials, `stats` computes intervals, `result` defines the common JSON format, and `render` turns a
result into tables, HTML and Markdown. `store` keeps measurements, and `launcher` starts commands on emulated hosts.
`trial`, `loop`, `rank`, `contenders`, `curves` and `training` train what the benchmarks compare, often on `tasks`.
"""

from trainingkit_lab.bench.paired import Plan, Turns, measure
from trainingkit_lab.bench.result import Check, Result, read, write
from trainingkit_lab.bench.stats import Interval, median_interval

__all__ = ["Check", "Interval", "Plan", "Result", "Turns", "measure", "median_interval", "read", "write"]

DEFAULT_CODEC = "all|int4(block=64)"
