"""A lab that the tests of one file share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from trainingkit_lab.netlab import Lab, LabSpec


@pytest.fixture(scope="module")
def plain_lab(can_lab: None) -> Iterator[Lab]:
    """Provide a lab of two hosts without traffic shaping."""
    with Lab(LabSpec(hosts=2)) as lab:
        yield lab
