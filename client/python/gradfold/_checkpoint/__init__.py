"""Saves and loads the checkpoints of a training loop. Start reading in `manager`."""
