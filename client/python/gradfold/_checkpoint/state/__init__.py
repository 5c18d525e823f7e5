"""What a checkpoint saves: models, optimizers, data positions and more. Runs in a worker."""
