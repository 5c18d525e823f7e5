# Tests folder_id.py.
"""A checkpoint directory counts as shared only if it has the same random id."""

import concurrent.futures

from gradfold._cli import folder_id


def test_the_id_belongs_to_the_directory_and_not_to_its_name(tmp_path):
    first = folder_id.of(str(tmp_path / "a"))
    (tmp_path / "a").rename(tmp_path / "b")
    assert folder_id.of(f"file://{tmp_path}/b/") == first != folder_id.of(str(tmp_path / "a"))
    assert folder_id.of("s3://bucket/jobs/") == folder_id.of("s3://bucket/jobs")


def test_machines_that_start_together_get_one_id(tmp_path):
    with concurrent.futures.ThreadPoolExecutor(12) as machines:
        assert len(set(machines.map(folder_id.of, [str(tmp_path)] * 12))) == 1


def test_an_empty_file_is_repaired_and_an_unusable_directory_is_not_shared(tmp_path, monkeypatch):
    monkeypatch.setattr(folder_id, "_WRITING_SECONDS", 0)
    (tmp_path / folder_id.FILE_NAME).touch()
    assert folder_id.of(str(tmp_path)) == folder_id.of(str(tmp_path))
    below_file = str(tmp_path / folder_id.FILE_NAME / "folder")
    assert folder_id.of(below_file) != folder_id.of(below_file)
