"""Shapes of decoders, encoders, ViTs and ResNets, with analytical parameter and FLOP counts.

`find_model` accepts a preset name, a Hugging Face `config.json`, or a module with such a config.
"""

from trainingkit.planner.models.lookup import find_model, preset_names
from trainingkit.planner.models.shapes import ConvNet, Transformer

Model = Transformer | ConvNet

__all__ = ["ConvNet", "Model", "Transformer", "find_model", "preset_names"]
