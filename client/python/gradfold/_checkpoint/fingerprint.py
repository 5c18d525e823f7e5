"""Tells whether a checkpoint fits the objects of a loop.

Whether it belongs to the same training run is the user's decision: see _launcher/identity.py.
"""

from dataclasses import dataclass

from gradfold._checkpoint.state_dict import TrainingState, short_name


@dataclass(frozen=True)
class Fingerprint:
    """Each rank saves its own with each checkpoint."""

    object_types: list[str]
    parameters: dict[str, str]  # dtype and shape, by name
    is_sharded: bool

    @classmethod
    def of(cls, state: TrainingState) -> "Fingerprint":
        return cls(
            object_types=[type(obj).__name__ for obj in state.objects],
            parameters={
                name: f"{parameter.dtype} {list(parameter.shape)}"
                for name, parameter in state.parameters().items()
            },
            is_sharded=state.is_sharded,
        )

    def check(self, saved: "Fingerprint", is_same_world_size: bool) -> None:
        """Raises ValueError if a checkpoint with the saved fingerprint cannot be loaded."""
        if self.object_types != saved.object_types:
            raise ValueError(f"its checkpoint has other objects: {', '.join(saved.object_types)}")
        if differences := self.parameters.items() ^ saved.parameters.items():
            name, _ = min(differences)
            raise ValueError(f"it has another model: the parameter {short_name(name)} differs")
        if self.is_sharded and not is_same_world_size:
            raise ValueError("its checkpoint is sharded over another number of ranks")
