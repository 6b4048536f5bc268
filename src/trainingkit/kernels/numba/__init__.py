"""Numba implementations of the kernels, composed from small functions. They are imported only when used."""
