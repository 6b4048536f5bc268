"""A job of `launch --hosts`, whose script has its own training loop and its own checkpoints.

start                invite the other hosts, and meet them before each start
job, job_monitor     run and watch one host's part
job_reports          what workers and their launcher tell each other
saves, silent_hosts  recognize a save in progress, and decide how long to wait for a silent host
"""
