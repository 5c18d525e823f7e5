"""Programs that were compiled with the headers of a release work with today's library."""

import re
import shutil
import subprocess

import abi
import pytest


def library_in(prefix):
    return next(prefix.rglob("libgradfold.so"))


def breaks(release, include, library):
    recorded = (release / "libgradfold.abi").read_text("utf-8")
    return abi.breaks(recorded, abi.describe(include, library))


def test_the_installed_library_has_the_abi_of_the_release(release, installed):
    dynamic = subprocess.check_output(["readelf", "-d", library_in(installed)], text=True)
    assert "[libgradfold.so.0]" in dynamic
    report = breaks(release, installed / "include", library_in(installed))
    assert not report, report


@pytest.mark.parametrize(
    "pattern, replacement, named",
    [
        (r"\} gf_loop_info;", r"uint64_t more; \g<0>", "gf_loop_info"),
        (r"\} gf_push_result;", r"uint64_t more; \g<0>", "gf_push_result"),
        (r"\} gf_node;", r"uint64_t more; \g<0>", "gf_node"),
        (r"\} gf_state;", r"uint64_t more; \g<0>", "gf_state"),
        (r"/\* sizeof\(gf_push_args\) \*/", "uint64_t more;", "gf_push_args"),
        (r"GF_API (void gf_view_free)", r"\1", "gf_view_free"),
        (r"gf_op_test\(gf_op \*op", r"\g<0>, int more", "gf_op_test"),
        (r"\} gf_(loop_args|options|job);", r"uint64_t more; \g<0>", None),
        (r"uint64_t reserved\[4\];(\s*\} gf_round;)", r"uint64_t more, reserved[3];\1", None),
        (r"\} gf_rounding;", r", GF_MORE = 99 \g<0>", None),
    ],
    ids=[
        "a result by value grows",
        "a result through a pointer grows",
        "an element of an array grows",
        "a structure within arguments grows",
        "arguments grow in the middle",
        "a function is removed",
        "a function gets a parameter",
        "structures with a size grow at their end",
        "a reserved field is used",
        "an enum gets a value",
    ],
)
def test_only_a_harmful_change_is_reported(
    release, installed, tmp_path, pattern, replacement, named
):
    include, changes = shutil.copytree(installed / "include", tmp_path / "include"), 0
    for header in include.glob("gradfold/*.h"):
        text, count = re.subn(pattern, replacement, header.read_text("utf-8"))
        header.write_text(text, "utf-8")
        changes += count
    report = breaks(release, include, library_in(installed))
    assert changes > 0
    assert named in report if named else not report, report
