"""What the workers of a Trainer share besides the weights, the optimizer and its scheduler."""

import contextlib
import math
import secrets
from collections.abc import Iterator, Mapping
from typing import Any

from transformers.trainer_callback import ExportableState

from _gradfold_startup import patches

# Attributes in which the trainers of TRL collect lists of numbers until the next line of the log
_TABLES = ("_metrics", "_stored_metrics")
_TOKENS, _TRL_TOKENS = "tokens", "tokens of TRL"
_METRIC_OWN_BYTES = 9  # as in ElasticLoop.push()
_METRICS_BYTES = 3900  # push() allows 4000, and a replica adds three metrics of its own
# The server only adds, so the name of each such metric carries its value: "KEY=VALUE".
_MINIMUMS, _MAXIMUMS = "completions/min_", "completions/max_"


def callbacks_with_state(trainer: Any) -> list[Any]:
    """Sorted, because a Trainer that resumes changes their order."""
    callbacks = sorted(trainer.callback_handler.callbacks, key=lambda each: type(each).__name__)
    return [callback for callback in callbacks if isinstance(callback, ExportableState)]


class Progress:
    """The numbers on which the rest of the training depends. The loop compares them.

    Attributes:
        epoch: That of the next step.
        batches: The number of batches that this epoch has before the next step.
        checksum: Of those batches, or without any, of the epoch before. None: it is unknown.
        best_step: The step of the best weights that a plain Trainer would have saved, or None.
        run_id: Names the training for W&B and TensorBoard. That of the first worker is used.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.epoch = self.batches = 0
        self.checksum: int | None = None
        self.best_step: int | None = None
        self.run_id = secrets.token_hex(4)

    def state_dict(self) -> dict[str, Any]:
        state = self._trainer.state
        callbacks = callbacks_with_state(self._trainer)
        return {
            "own": [self.epoch, self.batches, self.checksum, self.best_step, self.run_id],
            "global_step": state.global_step,
            "best_global_step": state.best_global_step,
            "best_metric": None if state.best_metric is None else float(state.best_metric),
            "callbacks": [dict(callback.state().get("attributes", {})) for callback in callbacks],
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        self.epoch, self.batches, self.checksum, self.best_step, self.run_id = saved["own"]
        for name in ("global_step", "best_global_step", "best_metric"):
            vars(self._trainer.state)[name] = saved[name]
        callbacks = callbacks_with_state(self._trainer)
        for callback, attributes in zip(callbacks, saved["callbacks"], strict=True):
            vars(callback).update(attributes)


class Log:
    """The log, and the sums for its next line. It has times, so the loop does not compare it.

    Attributes:
        losses: Of the steps since the last line.
        loss_sum: Of all steps of the job.
        steps: The number of those steps.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.losses: list[float] = []
        self.loss_sum, self.steps = 0.0, 0

    def _tables(self) -> dict[str, Any]:
        return tables_of(self._trainer, "train")

    def _tokens(self) -> dict[str, int]:
        """The counters that a batch of TRL raises."""
        return {
            _TOKENS: int(self._trainer.state.num_input_tokens_seen),
            _TRL_TOKENS: int(getattr(self._trainer, patches.TRL_TOKENS, 0)),
        }

    def _set_tokens(self, tokens: Mapping[str, int]) -> None:
        self._trainer.state.num_input_tokens_seen = tokens[_TOKENS]
        if hasattr(self._trainer, patches.TRL_TOKENS):
            vars(self._trainer)[patches.TRL_TOKENS] = tokens[_TRL_TOKENS]

    def state_dict(self) -> dict[str, Any]:
        state = self._trainer.state
        return {
            "history": state.log_history,
            "losses": self.losses,
            "loss_sum": self.loss_sum,
            "steps": self.steps,
            "epoch": state.epoch,
            "flos": state.total_flos + self._trainer.current_flos,
            "tokens": self._tokens(),
            "tables": self._tables(),
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        state = self._trainer.state
        state.log_history, state.epoch = saved["history"], saved["epoch"]
        self.losses, self.loss_sum, self.steps = saved["losses"], saved["loss_sum"], saved["steps"]
        state.total_flos, self._trainer.current_flos = saved["flos"], 0
        self._set_tokens(saved["tokens"])
        for name, table in self._tables().items():
            table.clear()
            table.update(saved["tables"].get(name, {}))

    @contextlib.contextmanager
    def diverted(self) -> Iterator[dict[str, float]]:
        """At the end of the block, the dict gets what the block has added to the log's sums."""
        tables, tokens = self._tables(), self._tokens()
        kept = {name: dict(table) for name, table in tables.items()}
        for table in tables.values():
            table.clear()
        metrics: dict[str, float] = {}
        try:
            yield metrics
            metrics |= {name: count - tokens[name] for name, count in self._tokens().items()}
            room = _METRICS_BYTES - sum(len(name) + _METRIC_OWN_BYTES for name in metrics)
            for name, mean in _means_of(tables):
                room -= len(name.encode()) + _METRIC_OWN_BYTES
                if room >= 0:
                    metrics[name] = mean
        finally:
            self._set_tokens(tokens)
            for name, table in tables.items():
                table.clear()
                table.update(kept[name])

    def add_steps(
        self, steps: int, loss: float, metrics: Mapping[str, float], batches: int
    ) -> None:
        """`metrics` are the means of those that `diverted()` has given for `batches` blocks."""
        self.losses.extend([loss] * steps)
        self.loss_sum += loss * steps
        self.steps += steps
        tokens = self._tokens()
        for name in tokens:
            tokens[name] += round(metrics.get(name, 0) * batches)
        self._set_tokens(tokens)
        for name, table in self._tables().items():
            prefix = f"{_TABLES.index(name)}/"
            for key, mean in _with_extremes(metrics).items():
                if key == f"{prefix}num_tokens":  # TRL keeps the total there
                    table["num_tokens"] = [tokens[_TRL_TOKENS] or tokens[_TOKENS]]
                elif key.startswith(prefix):
                    table.setdefault(key.removeprefix(prefix), []).extend([mean] * batches)


def tables_of(trainer: Any, mode: str) -> dict[str, Any]:
    """Returns TRL's lists of numbers for "train" or "eval", by the name of their attribute."""
    tables: dict[str, Any] = {name: getattr(trainer, name, None) for name in _TABLES}
    return {name: table[mode] for name, table in tables.items() if _has_mode(table, mode)}


def _has_mode(table: Any, mode: str) -> bool:
    """A defaultdict makes the entry."""
    try:
        return isinstance(table, dict) and isinstance(table[mode], dict)
    except KeyError:
        return False


def _means_of(tables: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    """Leaves out times, because two workers that compute one batch should send the same."""
    for name, table in tables.items():
        for key, values in table.items():
            numbers = [float(value) for value in values if value is not None]
            numbers = [number for number in numbers if math.isfinite(number)]
            if key.startswith((_MINIMUMS, _MAXIMUMS)):
                yield from ((f"{_TABLES.index(name)}/{key}={own}", 1.0) for own in numbers)
            elif numbers and "time" not in key:
                yield f"{_TABLES.index(name)}/{key}", sum(numbers) / len(numbers)


def _with_extremes(metrics: Mapping[str, float]) -> dict[str, float]:
    """Replaces the micro-batches' shortest and longest completions by those of the whole step."""
    combined: dict[str, float] = {}
    lengths: dict[str, list[float]] = {}
    for name, mean in metrics.items():
        key, has_value, value = name.rpartition("=")
        if has_value and key.partition("/")[2].startswith((_MINIMUMS, _MAXIMUMS)):
            lengths.setdefault(key, []).append(float(value))
        else:
            combined[name] = mean
    for key, values in lengths.items():
        choose = min if _MINIMUMS in key else max
        combined[key] = choose(filter(None, values), default=0.0)  # TRL logs 0 if none has ended
    return combined
