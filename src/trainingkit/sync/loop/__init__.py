"""Protect the weights of a user's training loop while the ranks take local steps."""
