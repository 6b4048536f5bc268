"""A run that has stored batch sizes resumes with the same shares."""

import pytest

from support.balance_runs import Words
from trainingkit.data.loader import Loader
from trainingkit.trainer.balance.dealer import Dealer


@pytest.mark.parametrize("sizes", [(4, 4, 4), (7, 3, 2), (6, 6, 0)])
def test_stored_batch_sizes_become_speeds(sizes: tuple[int, ...]) -> None:
    loader = Loader(Words(), 4, 0, 0, 3, threads=0)
    dealer = Dealer("auto", rank=0, ranks=3, may_idle=range(3), by_length=False)
    dealer.load({"balance": list(sizes)})
    dealer.wrap_loader(loader)
    assert loader.counts == sizes
    assert "balance" not in dealer.state_dict()
