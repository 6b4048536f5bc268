"""The sync rounds of local steps (Local SGD, DiLoCo). `sync.modes.local` runs them, and its docstring traces one.

rounds              Schedules the rounds. A `fragment` is one round's weights, and a `bucket` one message's.
slices              Cuts parameters, so that the fragments of `stream` have equal sizes.
lr_correction       Raises the learning rate under `stream`, for the smaller batch of a local step.
pull                Measures whether the ranks pull apart, in which case streaming must end.
state               Saves, loads and converts the state.
merge_optimizers    Gives all ranks one optimizer state when local steps end.
"""
