"""Reads GRADFOLD_ variables with the parser of the C library. common/base/settings.c has the table.

An empty variable counts as unset. Each function raises WrongSetting for a wrong value.
"""

import os
from typing import NamedTuple

from gradfold._client.ffi import ffi, lib, to_str


class WrongSetting(ValueError):
    """The message names the variable and the allowed forms."""


class Value(NamedTuple):
    text: str  # a word in its usual spelling, or else the text as it was given
    number: int  # the count or the bytes, or 1 for a switch that is on


def parse(variable: str, given: str, source: str) -> Value:
    """Reads a text by the rules of the variable. An error names `source` as the text's origin."""
    encoded = os.fsencode(given)  # the spelling may point into these bytes
    spelling, parsed, error = ffi.new("char **"), ffi.new("uint64_t *"), ffi.new("gf_error *")
    if lib.gf_setting_parse(variable.encode(), source.encode(), encoded, spelling, parsed, error):
        raise WrongSetting(to_str(error.message))
    return Value(os.fsdecode(ffi.string(spelling[0])), parsed[0])


def text(variable: str) -> str | None:
    given = os.environ.get(variable)
    return parse(variable, given, variable).text if given else None


def number(variable: str) -> int | None:
    given = os.environ.get(variable)
    return parse(variable, given, variable).number if given else None


def is_on(variable: str, default: bool) -> bool:
    value = number(variable)
    return default if value is None else bool(value)
