"""The training step (`step`, `guards`), what happens between steps (`loop`), and the `runtime` that both use."""
