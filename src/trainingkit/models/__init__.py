"""Build a model from a recipe, adapt it for training, and export it.

Each model kind is one file in `kinds/`. Weights load lazily (`deferred.py`). `lora.py`, `quantization.py` and
`freezing.py` decide what is trained, and `packing/`, `fused.py` and `chunked_loss/` make a step cheaper.
`streaming.py` keeps frozen weights off a device that cannot hold them.
"""

from trainingkit.models.registry import MODELS as MODELS
from trainingkit.models.registry import ModelSection as ModelSection
