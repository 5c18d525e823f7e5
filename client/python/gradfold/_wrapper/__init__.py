"""Trains a model of PyTorch through held weights, on the public client. See docs/optimizer.md."""
