"""The record that a launcher keeps in its checkpoint directory."""

import dataclasses

from gradfold._launcher.identity import Identity


@dataclasses.dataclass
class MachineRecord:
    """The record from which the next launcher in a directory learns which run to resume."""

    host: str = ""
    generation: int = 0  # generation of the run that this directory continues
    # Generation of the last run begun by --fresh; earlier runs are not resumed.
    fresh_generation: int = 0
    saved_steps: int = 0  # steps in the newest files of the run, summed over its loops
    slot: int | None = None  # the machine's slot, which determines its rank
    port: int = 0  # port of the machine's server
    peers: list[str] = dataclasses.field(default_factory=list)  # addresses of the other servers
    is_spare: bool = False  # a spare machine has no checkpoint, or an old one
    size: int = 0  # the machines in its last attempt
    gpus: int = 0  # number of this machine's GPUs in its last attempt
    is_last_attempt: bool = False  # the script has trained, and may not be restarted
    finished_at: float | None = None  # seconds since 1970
    identity: Identity = Identity()  # identity of the command that has last trained here
    # Default job name of the last command; after --resume, the job's name may differ.
    default_name: str = ""
