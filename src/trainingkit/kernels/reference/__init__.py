"""Reference implementations of every selection, number format and index packing. They define the wire format.

`selections` holds the encoder and the decoder. The package itself does not import torch, but its modules do.
"""
