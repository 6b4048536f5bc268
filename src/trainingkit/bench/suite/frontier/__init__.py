"""Simulate compression schemes on three tasks to find the Pareto frontier of model quality against bits sent.

A coder (`coder.py`) encodes messages, and a scheme (`scheme.py`) defines how training uses it. `simulate.py` performs
one run, `sweep.py` all runs, and `summary.py` builds the result.
"""
