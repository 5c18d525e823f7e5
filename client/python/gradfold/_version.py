"""The version of this package and of the C library that it needs."""

VERSION = "0.19.0"
