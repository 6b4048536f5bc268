"""What lasts for a whole run and holds no process group: `TrainState` and its components."""
