"""Describes and compares the ABI of the installed headers, with libabigail.

Only some builds have debug information. So abidw reads a small library that is compiled from the
headers, and has a variable with the type of each function. That covers each type that a program
shares with libgradfold.
"""

import re
import subprocess
import tempfile
from pathlib import Path
from xml.etree import ElementTree

_HEADERS = "gradfold.h", "elastic.h", "job.h", "types.h"
_PREFIX = "type_of_"


def _output(*command, **options):
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, **options).stdout


def describe(include, library):
    """Returns the XML of abidw for the functions that the headers declare and the library has."""
    headers = "".join(Path(include, "gradfold", name).read_text("utf-8") for name in _HEADERS)
    declared = set(re.findall(r"(?m)^GF_API [^(;]*?(\w+)\(", headers))
    exported = set(_output("nm", "-D", "--defined-only", "--format=posix", library).split())
    source = [f"#include <gradfold/{name}>" for name in _HEADERS]
    source += [f"__typeof__({name}) *{_PREFIX}{name};" for name in sorted(declared & exported)]
    with tempfile.TemporaryDirectory(prefix="gradfold-") as folder:
        Path(folder, "abi.c").write_text("\n".join(source), "utf-8")
        _output("cc", "-g", "-shared", "-fPIC", f"-I{include}", "-oabi.so", "abi.c", cwd=folder)
        no_machine = "--no-corpus-path", "--no-comp-dir-path", "--no-show-locs", "--no-architecture"
        return _output("abidw", *no_machine, "--no-elf-needed", "abi.so", cwd=folder)


def _structures(root):
    return {found.get("name"): found for found in root.iter("class-decl") if len(found)}


def _name_of(member):
    return member.find("var-decl").get("name")


def _cut_off(structure, bits):
    for member in structure.findall("data-member"):
        if int(member.get("layout-offset-in-bits")) >= bits:
            structure.remove(member)


def _hide_allowed_growth(old, new):
    """Removes new fields behind a structure that begins with `size`, and those in `reserved`.

    A suppression of libabigail would also hide other changes of such a structure."""
    later = _structures(new)
    for name, structure in _structures(old).items():
        members = structure.findall("data-member")
        if name not in later:
            continue
        if _name_of(members[0]) == "size":
            bits = int(structure.get("size-in-bits"))
            _cut_off(later[name], bits)
            later[name].set("size-in-bits", str(min(bits, int(later[name].get("size-in-bits")))))
        if _name_of(members[-1]) == "reserved":
            for version in structure, later[name]:
                _cut_off(version, int(members[-1].get("layout-offset-in-bits")))


def breaks(old_description, new_description):
    """Returns the report of abidiff on what breaks old programs, or ""."""
    old, new = ElementTree.fromstring(old_description), ElementTree.fromstring(new_description)
    _hide_allowed_growth(old, new)
    with tempfile.TemporaryDirectory(prefix="gradfold-") as folder:
        for name, root in ("old", old), ("new", new):
            Path(folder, name).write_bytes(ElementTree.tostring(root))
        command = "abidiff", "--no-default-suppression", "--no-added-syms", "old", "new"
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    return f"status {done.returncode}: {done.stdout}{done.stderr}" if done.returncode else ""
