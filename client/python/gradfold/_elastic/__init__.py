"""The elastic loop, for workers that come and go. `_trainer` builds on it."""
