"""What runs in the worker of any script.

script_worker  run one rank, and record how it has ended
hand_over      follow a command to its trainer, which `child_commands` finds
descendants    find process groups in the children that are not followed
"""
