"""Gives a forked rank the checkpoint store that a launcher would. Its snapshots are plain files."""

import os
from pathlib import Path

from gradfold._checkpoint.local_store import LocalStore


def directory(job, machine=0):
    """Deleting this directory loses the machine's disk and its memory."""
    return Path(os.environ["GRADFOLD_TEST_STORES"], job, f"machine-{machine}")


def use(job):
    """Sets the variables of `gradfold run` for checkpoints, and returns the store."""
    store = LocalStore(directory(job, os.environ.get("GROUP_RANK", 0)))
    store.directory.mkdir(parents=True, exist_ok=True)
    for local_rank in range(int(os.environ.get("LOCAL_WORLD_SIZE", 1))):
        store.snapshots.append(store.directory / f"snapshot{local_rank}")
        store.snapshots[-1].touch()
    os.environ.setdefault("GRADFOLD_ATTEMPT_ID", "1")
    os.environ["GRADFOLD_CHECKPOINTS"] = store.to_json()
    return store
