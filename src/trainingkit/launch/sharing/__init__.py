"""How files cross between hosts (docs/design/hosts.md). `integrations.scripts.sharing` chooses those of a script.

shared_data, frozen_files  send files as they were when they were shown, in the lines of `file_stream`
run_copies, best_files     copy an open run's snapshots
versions                   the manifest of a job's shared files, which `clean` also reads
"""
