"""Local steps (Local SGD, DiLoCo): each rank trains alone, and a sync round averages the updates every H steps.

build               Creates the synchronizer for a codec string from `sync.every`.
synchronizer        Counts the steps. Its docstring traces a round.
rounds              Schedules the rounds. A `fragment` is one round's layers, and a `bucket` one message's weights.
state               Saves, loads and converts the state.
script_loop         Runs all this inside a user's training loop.
switching           Lets "auto" switch to local steps and back, which needs `merge_optimizers`.
"""
