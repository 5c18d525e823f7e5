"""The version of this package and of the C library that it needs."""

VERSION = "0.20.0"
