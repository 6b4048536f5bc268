"""Autotuning: time alternative implementations, verify them against a reference, and cache the fastest.

    tuner = Tuner(users_cache())
    name = tuner.choose(Choice("sum", {"torch": ..., "numba": ...}, usual="torch", sources=("my.module",)))

The caller supplies the candidates, so this package does not depend on what they compute.
"""

from trainingkit.tuning.cache import ChoiceCache, users_cache
from trainingkit.tuning.choice import Choice, Winner
from trainingkit.tuning.tuner import Tuner

__all__ = ["Choice", "ChoiceCache", "Tuner", "Winner", "users_cache"]
