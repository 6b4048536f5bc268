"""`TrainState`, which lasts for a whole run, and the components and values that a step works with."""
