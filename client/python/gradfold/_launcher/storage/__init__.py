"""Writes checkpoint files, and runs the threads of the mirror. Runs in the launcher."""
