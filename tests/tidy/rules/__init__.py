"""The rules of tests/tidy. Each function checks one file or the whole tree, and returns findings."""
