"""Estimate the inputs from which `sync.auto.advice` forecasts each compression level, without training.

`facts` starts from a parameter count, and `recipe_facts` from a recipe's model.
`codec_bytes` counts the bytes that each codec sends.
"""
