"""Detached runs: their daemon, and the files of a run. Runs in the command and in the daemon."""
