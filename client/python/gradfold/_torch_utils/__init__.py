"""Helpers for tensors, devices and streams, and all uses of private names of PyTorch."""
