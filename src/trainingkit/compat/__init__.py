"""Every use of a private name of PyTorch, transformers or peft."""
