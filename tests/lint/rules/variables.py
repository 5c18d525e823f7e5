"""Environment variables are read through one table, so that all follow the same rules."""

import re

_PRODUCT = ("client/", "common/", "proto/", "server/")
_READERS = (
    "common/base/command_line.c",
    "common/base/settings.c",
    "client/python/gradfold/_client/ffi.py",  # GRADFOLD_LIBRARY names the library that parses
)
_IN_C = re.compile(r"\b(?:secure_)?getenv\s*\(")
_IN_PYTHON = re.compile(r"\bos\.(?:environ\.get|getenv)\(\s*(?:env\.|.GRADFOLD_)")


def one_table_of_variables(source):
    is_product = source.path.startswith(_PRODUCT) and "/examples/" not in source.path
    if not is_product or source.path in _READERS:
        return
    pattern, reader = (_IN_C, "base/settings.h") if source.is_c else (_IN_PYTHON, "environment.py")
    for match in pattern.finditer(source.text):
        line = source.text.count("\n", 0, match.start()) + 1
        yield source.at(line, "variables", f"read the variable with {reader}")
