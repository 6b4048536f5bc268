"""Estimate the step time of each compression level on a network, from measurements or from given numbers.

`run` starts the ranks. `measure` combines `step_time`, `codec_time` and `link_rate`. The module `facts` holds the
result, or estimates it without ranks. `sync.auto.advice` turns it into a forecast.
"""
