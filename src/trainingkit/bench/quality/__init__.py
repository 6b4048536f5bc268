"""`trainingkit bench quality`: what compression costs in validation loss.

`recipe` trains a recipe with `trainingkit train`. `rivals` trains a language model in a plain DDP loop, so that
PyTorch's PowerSGD hook can take part, and counts the bytes.
"""
