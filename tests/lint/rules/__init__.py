"""The rules of tests/lint. Each function checks one file or the whole tree, and returns findings."""
