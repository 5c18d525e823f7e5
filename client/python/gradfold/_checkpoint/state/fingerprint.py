"""Tells whether a checkpoint fits the objects of a loop.

Whether it belongs to the same training run is the user's decision: see _launcher/identity.py.
"""

from dataclasses import dataclass

from gradfold._checkpoint.state.names import WRAPPER_TYPES, Spelling
from gradfold._checkpoint.state.state_dict import TrainingState, short_name


@dataclass(frozen=True)
class Fingerprint:
    """The types and shapes of a training state. Each rank saves its own with each checkpoint."""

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

    def check(self, saved: "Fingerprint") -> None:
        """Raises ValueError if a checkpoint with the saved fingerprint cannot be loaded."""
        if len(self.object_types) != len(saved.object_types) or any(
            own != other and own not in WRAPPER_TYPES and other not in WRAPPER_TYPES
            for own, other in zip(self.object_types, saved.object_types)
        ):
            raise ValueError(
                f"its checkpoint has different objects: {', '.join(saved.object_types)}"
            )
        saved_parameters = Spelling(self.parameters).of_keys(saved.parameters)
        if differences := self.parameters.items() ^ saved_parameters.items():
            name, _ = min(differences)
            raise ValueError(f"it has a different model: the parameter {short_name(name)} differs")
