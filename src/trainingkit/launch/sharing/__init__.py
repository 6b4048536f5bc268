"""Let the hosts of a `launch` job use the shared paths as if they had one disk (docs/design/hosts.md).

paths, watcher     which files are shared, and which of them have changed
versions           the version of each file that a job has written
local_copy         collect this host's changes, and apply those of others
placeholders       stand in for large files until they are opened
exchange           send changes and contents between the launchers
connection         the requests of launchers and workers
opening, commands  fetch a file before a worker or its child process opens it
"""
