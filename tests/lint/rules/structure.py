"""Checks that names occur once, and that files do not call each other in a circle."""

import collections
import re

PRODUCT = ("server/", "client/", "common/", "proto/", "include/")
CIRCLE_FILES = 3  # largest number of files that may call each other in a circle

_STRUCT = re.compile(r"\bstruct\s+(\w+)\s*\{")
# Matches calls and names of functions that are used as values.
_USE = re.compile(r"(?<![\w.>])(?<!struct )([a-z]\w*)\b(\s*\()?")


def _product(sources):
    return [s for s in sources if s.is_c and s.path.startswith(PRODUCT)]


def _occur_once(places, rule, what):
    """places: {name: [(source, line), ...]}. Returns a finding for each file after the first."""
    for name, found in places.items():
        first = found[0][0]
        for source, line in found[1:]:
            if source is not first:
                yield source.at(line, rule, f"{what} {name} is also defined in {first.path}")


def function_names(sources):
    places = collections.defaultdict(list)
    for source in _product(sources):
        for function in source.functions:
            if function.name != "main":
                places[function.name].append((source, function.line))
    yield from _occur_once(places, "function-name", "function")


def struct_tags(sources):
    places = collections.defaultdict(list)
    for source in _product(sources):
        for match in _STRUCT.finditer(source.bare):
            line = source.bare.count("\n", 0, match.start()) + 1
            places[match.group(1)].append((source, line))
    yield from _occur_once(places, "struct-tag", "struct")


def header_names(sources):
    places = collections.defaultdict(list)
    for source in _product(sources):
        if source.path.endswith(".h"):
            places[source.name].append((source, 1))
    yield from _occur_once(places, "header-name", "a header named")


def _calls(files):
    """Returns {path: paths of the files whose functions it uses}, within one folder."""
    home = {f.name: s.path for s in files for f in s.functions if not f.is_static}
    calls = {}
    for source in files:
        own = {f.name for f in source.functions}
        used = {name for name, call in _USE.findall(source.bare) if call or "_" in name}
        calls[source.path] = {home[name] for name in used - own if name in home}
    return calls


def _reached(calls, start):
    seen, new = set(), [start]
    while new:
        found = calls[new.pop()] - seen
        seen |= found
        new += found
    return seen


def circles(sources):
    folders = collections.defaultdict(list)
    for source in _product(sources):
        if source.path.endswith(".c"):
            folders[source.path.rpartition("/")[0]].append(source)
    for files in folders.values():
        by_path = {s.path: s for s in files}
        calls = _calls(files)
        reached = {path: _reached(calls, path) for path in calls}
        found = {
            frozenset(other for other in reached[path] if path in reached[other])
            for path in calls
            if path in reached[path]
        }
        for circle in found:
            if len(circle) > CIRCLE_FILES:
                names = [path.rpartition("/")[2] for path in sorted(circle)]
                yield by_path[min(circle)].at(
                    1,
                    "circle",
                    f"{len(circle)} files call each other in a circle: {', '.join(names)}",
                )
