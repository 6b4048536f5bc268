"""Data sources, a reproducible sample order, and loaders that resume at the exact sample.

Import `Loader` from `trainingkit.data.loader` and `eval_batches` from `trainingkit.data.batch`. They are not
re-exported, so that this package does not import torch.
"""

from trainingkit.data.contract import Corpus, Source
from trainingkit.data.order import SampleOrder
from trainingkit.data.registry import SOURCES

__all__ = ["SOURCES", "Corpus", "SampleOrder", "Source"]
