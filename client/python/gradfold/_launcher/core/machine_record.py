"""The record that a launcher keeps in its checkpoint directory."""

import dataclasses

from gradfold._launcher.identity import Identity


@dataclasses.dataclass
class MachineRecord:
    """The record from which the next launcher in a directory learns which run to resume."""

    host: str = ""
    generation: int = 0  # of the run that this directory continues
    fresh_generation: int = 0  # of the last run begun by --fresh; earlier runs are not resumed
    saved_steps: int = 0  # in the newest files of the run, summed over its loops
    slot: int | None = None  # which determines the machine's rank
    port: int = 0  # of its server
    peers: list[str] = dataclasses.field(default_factory=list)  # addresses of the other servers
    is_spare: bool = False  # so the machine has no checkpoint, or an old one
    size: int = 0  # the machines in its last attempt
    gpus: int = 0  # of this machine in that attempt
    is_last_attempt: bool = False  # the script has trained, and may not be restarted
    finished_at: float | None = None  # seconds since 1970
    identity: Identity = Identity()  # of the command that has last trained here
    default_name: str = ""  # of that command; after --resume, not that of its job
