"""Generates gradfold/_client/_bindings.py from include/gradfold. Run it after a header changes.

The result is a cffi module in out-of-line ABI mode. It is the same for all platforms, and importing
it needs no compiler and parses no C.
"""

import re
import tempfile
from pathlib import Path

import cffi

HERE = Path(__file__).resolve().parent
INCLUDE = HERE.parents[1] / "include" / "gradfold"
# Each header uses earlier ones.
HEADERS = ("types.h", "job.h", "gradfold.h", "communicator.h", "elastic.h", "member.h", "setting.h")
OUTPUT = HERE / "gradfold" / "_client" / "_bindings.py"
PREAMBLE = """\
# Do not edit. Run client/python/generate_bindings.py instead.
# mypy: ignore-errors
# ruff: noqa
# fmt: off
"""


def declarations() -> str:
    """Returns the headers without directives, except for integer constants."""
    text = "".join((INCLUDE / name).read_text("utf-8") for name in HEADERS)
    text = re.sub(r"/\*.*?\*/", "", text, flags=re.DOTALL)
    text = re.sub(r"#ifdef __cplusplus.*?#endif", "", text, flags=re.DOTALL)
    text = text.replace("UINT32_MAX", str(2**32 - 1)).replace("UINT64_MAX", str(2**64 - 1))
    text = re.sub(r"^#(?!define GF_\w+ +\d).*", "", text, flags=re.MULTILINE)
    return text.replace("GF_API ", "")


def generate() -> str:
    builder = cffi.FFI()
    builder.cdef(declarations())
    builder.set_source("_bindings", None)
    with tempfile.TemporaryDirectory() as directory:
        return PREAMBLE + Path(builder.compile(directory)).read_text("utf-8")


if __name__ == "__main__":
    OUTPUT.write_text(generate(), "utf-8")
