"""Which of a script's files cross between hosts, and how (docs/design/hosts.md). `launch.sharing` sends them.

Before the workers start:

    sent_files, project         choose the files that a script's host sends
    script_files, same_program  find a script's modules and packages, and make it behave alike on all hosts
    old_checkpoints             recognize the checkpoints that a restart skips
    work_folder                 update a joining host's copies

While a script runs:

    script_writes               record what a received script writes, for `clean`
    paths, watcher, claims      which files of a job are shared, which have changed, and who has changed them
    local_copy                  one host's files, as the `first_copy` or a `joined_copy`
    rollback                    keep a whole checkpoint on the first host
    exchange, connection        the requests of launchers and workers
    placeholders                stand in for large files
    opening, commands           fetch such a file before a worker or its child process opens it
"""
