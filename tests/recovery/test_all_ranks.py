"""Results and errors cross ranks as JSON, with their types."""

from pathlib import Path

import pytest

from ranks import Context, Pool
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.recovery import SnapshotStatus
from trainingkit.recovery.all_ranks import on_all_ranks


def value_of(rank: int) -> object:
    """Return a rank-specific value with types that plain JSON does not preserve."""
    return {
        rank: (0.1, float("inf"), b"\0"),
        "found": [SnapshotStatus(rank, Path("a/b"), None)],
        "own": {"@type": "path"},
    }


def exchange(context: Context) -> None:
    """Check that `on_all_ranks` gathers values and errors intact, and rejects what it cannot serialize."""

    def gather(value: object) -> list:
        return on_all_ranks(context.group, lambda: value, doing="testing")

    assert gather(value_of(context.rank)) == [value_of(0), value_of(1)]
    error = ConfigError("Wrong.", field="a.b", found=[1, 2])
    assert [(type(each), str(each)) for each in gather(error)] == [(ConfigError, str(error))] * 2
    with pytest.raises(CheckpointError, match="not JSON-serializable"):
        gather(len if context.rank else None)


def test_rank_value_exchange_preserves_types_and_rejects_functions(pool: Pool) -> None:
    pool.run(exchange, 2)
