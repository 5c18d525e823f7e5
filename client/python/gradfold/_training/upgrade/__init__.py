"""Continues a job that other versions of gradfold or of a library have begun."""
