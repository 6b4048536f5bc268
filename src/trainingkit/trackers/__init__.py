"""Experiment trackers, such as TensorBoard, and the background thread that writes to them.

A new tracker is one file in `trackers/kinds/`. `tests/trackers/test_tracker_contract.py` tests every registered one.
"""

from trainingkit.trackers.base import TRACKERS, BackgroundTracker, Point, TrackedRun, Tracker, TrackerSection

__all__ = ["TRACKERS", "BackgroundTracker", "Point", "TrackedRun", "Tracker", "TrackerSection"]
