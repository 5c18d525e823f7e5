"""Reads batches so that every worker gets the same ones."""
