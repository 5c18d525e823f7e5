"""Starts the workers with torchrun's agent, and listens to them. Runs in the launcher."""
