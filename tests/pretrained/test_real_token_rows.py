"""A real base model trains the row of its end-of-turn token, and its instruct model keeps a plain head."""

import pytest

from trainingkit.core.datainfo import DataInfo
from trainingkit.models.kinds.hf import HfSection
from trainingkit.models.token_rows import rows_to_train

pytestmark = [pytest.mark.hub, pytest.mark.slow]
IM_END = 2


@pytest.mark.parametrize(("name", "rows"), [("135M", {"model.embed_tokens": [IM_END]}), ("135M-Instruct", {})])
def test_end_of_turn_embedding_is_trainable_only_if_not_pretrained(name, rows):
    info = DataInfo("test", "language", "", "", 8, 8, end_of_turn_id=IM_END)
    model = HfSection(path=f"HuggingFaceTB/SmolLM2-{name}").build_deferred(info, weights=True)
    assert rows_to_train(model) == rows
