"""What only a Trainer needs to continue a job of other versions: see upgrade/adapters.py."""

from collections.abc import Mapping
from typing import Any

from gradfold._elastic import adapter
from gradfold._elastic.adapter import Lines
from gradfold._trainer import library_options, own_batches, settings
from gradfold._training.checks import origin
from gradfold._training.upgrade import format_0
from gradfold._training.upgrade.adapters import Difference, JobAdapter


class TrainerAdapter(JobAdapter):
    """Accepts the options that an upgrade of a library has added or removed."""

    hides_metrics = True

    def __init__(
        self,
        job: str,
        trainer: Any,
        state: dict[str, Any],
        same: Mapping[str, Any],
        options: library_options.LibraryOptions,
        own: own_batches.OwnBatches | None,
    ) -> None:
        uncompared = [origin.STATE_KEY, "log"]
        super().__init__(job, state, uncompared, same, needs_format_1=own is not None)
        self._trainer, self._options, self._own = trainer, options, own

    def own_lines(self, job_format: int) -> Lines:
        lines = super().own_lines(job_format) | self._options.lines(self.settings)
        if job_format > 0:
            return lines
        datasets = {
            settings.TRAINING_DATA: self._trainer.train_dataset,
            settings.EVALUATION_DATA: self._trainer.eval_dataset,
        }
        described = {
            key: settings.describe_dataset(dataset, format_0.add_rows)
            for key, dataset in datasets.items()
            if key in lines
        }
        return lines | adapter.lines_of(described)

    def difference(self, key: str, of_job: Lines, own: Lines) -> Difference | None:
        if key == library_options.SET_KEY:
            return None
        if key == own_batches.IS_CORRECTED and of_job.get(key) == "false" and self._own is not None:
            self._own.is_corrected = False  # the library's loss decides whether that is possible
            return None
        return self._options.difference(key, of_job, own)
