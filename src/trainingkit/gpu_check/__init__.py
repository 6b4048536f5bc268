"""Check TrainingKit on this machine's GPUs, for `trainingkit bench gpu`.

run                the checks in turn, each as a job of its own within a share of the time limit
worker             one rank of such a job
report             the list of checks, and the JSON report
checks             kernels and short training runs, with `memory_checks`
streaming_checks   two invited hosts on loopback, which train `streamed_job`
"""
