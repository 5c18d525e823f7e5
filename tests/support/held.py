"""What a program imports so that a test of network.py can hold it and read its result."""

import hashlib
import os
import time
from pathlib import Path


def before(step):
    """The last rank waits here while the test holds this step. Any word can name a step."""
    folder = Path(os.environ["HELD_FOLDER"])
    if (
        int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1
        and (folder / f"hold.{step}").exists()
    ):
        (folder / f"reached.{step}").touch()
        while (folder / f"hold.{step}").exists():
            time.sleep(0.05)


def result(tensors):
    """Gives the test a hash of the bits of these tensors."""
    whole = [one.full_tensor() if hasattr(one, "full_tensor") else one for one in tensors]
    data = b"".join(one.detach().double().numpy().tobytes() for one in whole)
    Path(os.environ["HELD_FOLDER"], f"result.{os.environ['RANK']}").write_text(
        hashlib.sha256(data).hexdigest(), "ascii"
    )
