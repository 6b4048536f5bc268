"""Which files cross between hosts, and how (docs/design/hosts.md).

Before the workers start:

    sent_files, project         choose the files that a script's host sends
    script_files, same_program  find a script's modules and packages, and make it behave alike on all hosts
    old_checkpoints             recognize the checkpoints that a restart skips
    shared_data, frozen_files   send files as they were when they were shown
    work_folder                 update a joining host's copies
    run_copies                  copy an open run's snapshots

While a job of `launch` runs:

    versions                    the manifest
    paths, watcher, claims      which files are shared, which have changed, and who has changed them
    local_copy                  one host's files, as the `first_copy` or a `joined_copy`
    rollback                    keep a whole checkpoint on the first host
    exchange, connection        the requests of launchers and workers, in the lines of `file_stream`
    placeholders                stand in for large files
    opening, commands           fetch such a file before a worker or its child process opens it
"""
