"""Refuses a module that keeps a changing state beside its weights and buffers.

The job's checkpoints copy weights and buffers directly, because a state_dict() also contains the
frozen base model. So they miss what a module adds in get_extra_state() or _save_to_state_dict().
Brevitas, for example, saves the range that it is still measuring under the name of a weight.

Constant entries are harmless, such as the description of a layer's quantization.
"""

import torch

from gradfold._training.checks.findings import Findings
from gradfold._training.data.batches import leaves_of
from gradfold._training.samples import Sample, sample_of
from gradfold._training.script import Script
from gradfold._training.weights import saved_buffers

_ROUNDING_OF_COPY = 1e-2  # a module may save a weight in 16 bits

_Digest = list[Sample | str | None]


def _digest_of(entry: object) -> _Digest:
    return [
        repr(leaf) if isinstance(leaf, (int, float, str, bytes)) else sample_of(leaf)
        for leaf in leaves_of(entry)
    ]


class ExtraState:
    """Create it after a worker's first batches, in which a module may initialize itself."""

    def __init__(self, script: Script, findings: Findings) -> None:
        self._script, self._findings = script, findings
        self._first = self._digest_extra_entries()
        self._has_reported = False

    def _own_tensors(self) -> dict[str, torch.Tensor]:
        model = self._script.model
        return dict(model.named_parameters()) | saved_buffers(model)

    def _digest_extra_entries(self) -> dict[str, _Digest]:
        model = self._script.model
        own = self._own_tensors()
        own_ids = set(map(id, own.values()))
        state_ids = set(map(id, self._script.state()))
        modules = model.named_modules(prefix="model")
        in_state = tuple(f"{name}." for name, module in modules if id(module) in state_ids)
        digests = {}
        for name, entry in model.state_dict(keep_vars=True).items():
            # A wrapper may rename a tensor, but no tensor may take the place of another one.
            is_own = own[name] is entry if name in own else id(entry) in own_ids
            if not is_own and not f"model.{name}".startswith(in_state):
                digests[name] = _digest_of(entry)
        return digests

    def _without_copies(self, entries: dict[str, _Digest]) -> list[str]:
        """A state_dict() may return copies of the weights, also under other names."""
        samples = {name: sample_of(tensor) for name, tensor in self._own_tensors().items()}
        all_samples = set(samples.values())

        def is_copy(name: str, digest: _Digest) -> bool:
            if len(digest) != 1 or not isinstance(digest[0], Sample):
                return False
            if namesake := samples.get(name):
                return namesake.is_close(digest[0], _ROUNDING_OF_COPY)
            return digest[0] in all_samples

        return [name for name, digest in entries.items() if not is_copy(name, digest)]

    def check(self) -> None:
        if self._has_reported:
            return
        entries = self._digest_extra_entries().items()
        changed = {name: digest for name, digest in entries if digest != self._first.get(name)}
        if not changed:
            return
        for name in self._without_copies(changed):
            self._has_reported = True
            self._findings.report(
                f"the entry '{name}' of the model's state_dict() changes during the training, but "
                "is no weight and no buffer, so the job's checkpoints lack it. A worker that joins "
                "or restarts may therefore train a different model. If a layer calibrates itself, "
                "as in Brevitas, finish the calibration before the training",
                self._script.wording.for_outside_array,
            )
            return
