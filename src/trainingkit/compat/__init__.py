"""Every use of a private name of Python, PyTorch, transformers or peft.

These names can change in any release of those libraries, so this package is the place to check after an upgrade. Each
wrapper says why no public API serves. `tests/project/test_private_names.py` keeps such names out of other packages.
"""
