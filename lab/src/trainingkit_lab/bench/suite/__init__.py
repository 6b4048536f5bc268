"""The benchmarks. Each module or package is a subcommand of `trainingkit bench` (see `bench.benchmark`)."""
