# Tests _trainer/settings.py.
"""The checksum of a dataset, which each evaluation computes. Tests _trainer/settings.py."""

import tracemalloc

import numpy as np
import pytest

pytest.importorskip("trl")

import datasets

from gradfold._trainer.settings import describe_dataset


def describe(rows, feature=None):
    features = datasets.Features(x=feature) if feature else None
    return describe_dataset(datasets.Dataset.from_dict({"x": rows}, features))


@pytest.mark.parametrize(
    "rows, other_rows, feature",
    [
        ([1, 2], [1, 3], None),
        ([1, None], [1, 0], None),
        ([[1, 2], [3]], [[1], [2, 3]], None),
        ([[], None], [[], []], None),
        ([[[0.5], [1.0]]], [[[0.5, 1.0]]], None),
        ([[[0.5, 1.0]]], [[[0.5, 2.0]]], datasets.Array2D((1, 2), "float32")),
        ([[1, 2]], [[1, 3]], datasets.Sequence(datasets.Value("int8"), length=2)),
        ([[{"role": "a"}]], [[{"role": "b"}]], None),
    ],
)
def test_only_equal_rows_have_equal_checksums(rows, other_rows, feature):
    assert describe(rows, feature) == describe(rows, feature) != describe(other_rows, feature)


def test_the_layout_of_the_rows_does_not_matter():
    whole = datasets.Dataset.from_dict({"x": [[9], [1, 2], [3]]})
    joined = datasets.concatenate_datasets([whole.select([1]), whole.select([2])])
    assert describe_dataset(whole.select([1, 2])) == describe([[1, 2], [3]])
    assert describe_dataset(joined) == describe([[1, 2], [3]])


def test_audio_features_do_not_become_objects_of_python():
    features = np.random.default_rng(0).random((2, 80, 3000), np.float32)
    dataset = datasets.Dataset.from_dict({"x": list(features)})
    tracemalloc.start()
    try:
        describe_dataset(dataset)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * features.nbytes
