"""Keep progress bars and redundant reports out of a log while transformers loads or saves a model."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator


@contextlib.contextmanager
def without_progress_bars() -> Iterator[None]:
    """Hide transformers' progress bars."""
    from transformers import utils

    was_enabled = utils.logging.is_progress_bar_enabled()
    utils.logging.disable_progress_bar()
    try:
        yield
    finally:
        if was_enabled:
            utils.logging.enable_progress_bar()


def without_load_report() -> contextlib.AbstractContextManager[None]:
    """Hide transformers' table of the tensors that `report_new_tensors` also names."""
    return _withhold(logging.getLogger("transformers.modeling_utils"), "LOAD REPORT")


@contextlib.contextmanager
def _withhold(logger: logging.Logger, text: str) -> Iterator[None]:
    """Drop the records that contain `text`. If the enclosed code fails, emit them, since its error may cite them."""
    withheld: list[logging.LogRecord] = []

    def is_shown(record: logging.LogRecord) -> bool:
        if text in str(record.msg):
            withheld.append(record)
        return record not in withheld

    logger.addFilter(is_shown)
    try:
        yield
    except Exception:
        for record in withheld:
            logger.callHandlers(record)
        raise
    finally:
        logger.removeFilter(is_shown)
