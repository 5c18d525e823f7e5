# Tests _client/ffi.py, _bindings.py, generate_bindings.py.
"""The generated bindings, and the constants that Python repeats."""

import runpy

from harness import ROOT

import gradfold
from gradfold import errors
from gradfold._client.ffi import ffi, lib


def test_the_bindings_match_the_headers():
    generator = runpy.run_path(f"{ROOT}/client/python/generate_bindings.py")
    is_current = generator["generate"]() == generator["OUTPUT"].read_text("utf-8")
    assert is_current, "run client/python/generate_bindings.py"


def test_every_code_has_its_exception():
    renamed = {
        "GF_CLIENT_PROTOCOL": "PROTOCOLERROR",
        "GF_CLIENT_BUFFER": "BUFFERMISMATCH",
        "GF_CLIENT_SYSTEM": "SYSTEMFAILURE",
    }
    expected = {
        code: renamed.get(name, name.removeprefix("GF_").removeprefix("CLIENT_").replace("_", ""))
        for code, name in ffi.typeof("gf_code").elements.items()
        if code != lib.GF_OK
    }
    assert {code: error.__name__.upper() for code, error in errors.BY_CODE.items()} == expected
    for error in errors.BY_CODE.values():
        assert getattr(gradfold, error.__name__) is error
        assert issubclass(error, gradfold.Error) and error.__doc__


def test_the_version_is_that_of_the_headers():
    version = f"{lib.GF_VERSION_MAJOR}.{lib.GF_VERSION_MINOR}.{lib.GF_VERSION_PATCH}"
    assert version == gradfold.__version__
