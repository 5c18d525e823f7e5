"""Where checkpoints are kept: in memory, on peers, on disks. Runs in workers and launchers."""
