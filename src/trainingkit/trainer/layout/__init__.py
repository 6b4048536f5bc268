"""Choose a parallel layout for measured hardware, for `parallel = "auto"` and for pooled memory."""
