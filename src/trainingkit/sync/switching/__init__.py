"""Switch between gradient exchange and local steps during a run, at the same step boundary on all ranks.

`switch` has the synchronizer, `transitions` performs each switch, and `round_timer` measures local steps.
`script` adapts the synchronizer to a loop that does not commit its steps.
"""
