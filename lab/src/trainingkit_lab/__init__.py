"""TrainingKit's lab: benchmarks, emulated networks and experiments. Nothing here is a stable interface.

bench          `trainingkit bench NAME`: the benchmarks behind the manual's figures
netlab         hosts as network namespaces of this machine, with shaped links
plan_score     `trainingkit plan score`: the planner's predictions against measured runs
cli            the commands that the lab adds to `trainingkit`
cpucap         limits on a process's CPU time and memory
fake_backend   PyTorch's private fake process group, for rehearsals of large jobs
in_process     communicators that run many ranks of an exchange in one process
jobfolder      the files through which a benchmark and its workers talk

`compatibility_page` generates the manual's page on which features work together.
"""
