"""Stop a run that would not train on nearly all of its data, unless its recipe accepts the loss."""

from __future__ import annotations

from trainingkit.core.datainfo import DataLoss
from trainingkit.core.errors import DataError
from trainingkit.data.registry import DataSection, FileSection

MAX_LOST_SHARE = 0.02
"""Up to this share of the rows or images may be cut or skipped with only a warning."""
MAX_CAUSES_SHOWN = 3


def is_accepted(loss: DataLoss, section: DataSection) -> bool:
    """Return whether at most `MAX_LOST_SHARE` of the data is cut or skipped without the user's consent."""
    return sum(_without_consent(loss, section)) <= MAX_LOST_SHARE * loss.total


def _without_consent(loss: DataLoss, section: DataSection) -> tuple[int, int]:
    """Return how many rows are too long, and how many are unusable, unless the settings accept that."""
    if not isinstance(section, FileSection):
        return 0, 0
    return 0 if section.truncate else loss.too_long, 0 if section.skip_unusable else loss.unusable


def check_loss(loss: DataLoss, section: DataSection) -> None:
    """Raise DataError, with the cause and its remedies, unless the loss `is_accepted`."""
    if is_accepted(loss, section):
        return
    too_long, unusable = _without_consent(loss, section)
    expected = f"at most {MAX_LOST_SHARE:.0%} of the {loss.unit} cut or skipped"
    if unusable > too_long:
        raise DataError(
            f"{unusable:,} of {loss.total:,} {loss.unit} cannot be used as they are.",
            field="data.path",
            found=" ".join(loss.causes[:MAX_CAUSES_SHOWN]),
            expected=expected,
            next_step="Correct or remove them. To train without what is lost, add --set data.skip_unusable=true.",
        )
    if loss.context is None or loss.max_tokens < loss.context:
        remedy = "Raise data.seq_len" + (f", up to the model's context of {loss.context}" if loss.context else "")
    else:
        remedy = "They exceed the model's context. Choose a model with a longer one"
    raise DataError(
        f"{too_long:,} of {loss.total:,} {loss.unit} are longer than {loss.max_tokens:,} tokens, and would be cut.",
        field="data.seq_len",
        found=f"the first in {loss.first_too_long}",
        expected=expected,
        next_step=f"{remedy}, or shorten these rows. To cut off their ends, add --set data.truncate=true.",
    )
