"""The chaos benchmark: real training commands on simulated hosts that are killed, frozen, cut off and added."""
