"""Checkpoints for the loops of Trainer and Lightning, in scripts that do not mention gradfold.

1. `_gradfold_startup.integrations` wraps the method that trains, when a script imports the library.
2. The wrapper asks `support` whether gradfold can resume this loop. If not, it logs why, and the
   loop runs as under torchrun. A script that has asked for the integration gets a TypeError.
3. If the loop has a checkpoint of gradfold, the library does not load the script's own checkpoint.
4. The checkpoint is loaded when the library would load its own: see `_checkpoint.early_load`.
5. While the loop runs, some methods of the library are replaced. They call a CheckpointManager.

A Trainer with DeepSpeed or FSDP1 resumes from its own checkpoints instead: see `trainer_mirror`.
"""
