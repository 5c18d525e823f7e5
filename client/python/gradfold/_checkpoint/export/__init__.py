"""Turns a checkpoint into a model's files. Runs in `gradfold export`."""
