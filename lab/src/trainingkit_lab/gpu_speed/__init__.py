"""The comparisons of speed that `trainingkit bench gpu --all` adds. `cli/gpu_checks.py` lists them."""
