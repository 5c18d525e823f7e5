"""Each rule checks one file or the whole tree, and returns findings."""
