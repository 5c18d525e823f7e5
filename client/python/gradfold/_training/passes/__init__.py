"""Lets the workers share a pass over a loader, such as an evaluation."""
