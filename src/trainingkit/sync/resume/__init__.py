"""The checkpoints of a script that calls `compress`.

checkpoints    Saves and restores what a rank owns besides the synchronizer's state, such as its optimizer state.
rank_states    The stored format, and its conversion for another rank or another number of ranks.
"""
