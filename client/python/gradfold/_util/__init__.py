"""Helpers for any process. They import only the standard library."""
