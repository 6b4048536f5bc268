"""The multi-rank test harness: a pool of Gloo workers, fault injection by rank and step, and a CLI runner.

A test takes the fixture `pool` and calls `pool.run(function, world_size, ...)`; see docs/design/testing.md.
"""

from ranks.context import Context
from ranks.errors import DeadlineExpired, RankFailed, RankTestError
from ranks.faults import Fault, InjectedFault
from ranks.polling import until
from ranks.pool import Pool

__all__ = ["Context", "DeadlineExpired", "Fault", "InjectedFault", "Pool", "RankFailed", "RankTestError", "until"]
