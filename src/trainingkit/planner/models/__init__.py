"""Shapes of decoders, encoders, ViTs and ResNets, with analytical parameter and FLOP counts.

`find_model` accepts a preset name, a Hugging Face `config.json`, or a module with such a config.
"""

from trainingkit.planner.models.convnet import ConvNet
from trainingkit.planner.models.find_model import find_model
from trainingkit.planner.models.presets import preset_names
from trainingkit.planner.models.transformer import Transformer

Model = Transformer | ConvNet

__all__ = ["ConvNet", "Model", "Transformer", "find_model", "preset_names"]
