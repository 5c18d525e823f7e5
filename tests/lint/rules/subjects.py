"""The tests of a C file are found by their name, or by their first line.

tests/unit/core/test_round.c tests server/core/round.c. A test with another name, or with more
subjects, begins with a comment such as `Tests offer.c, core/reply.c.`
"""

import re

PRODUCT = ("server/", "client/", "common/", "proto/")
WITHOUT_TEST = {"common/base/must.c"}  # it only ends the process

_FIRST_LINE = re.compile(r"(?:/\*|#) Tests ((?:[\w/]+\.c,? ?)+)\.(?: \*/)?")


def _needs_test(source):
    return source.path.startswith(PRODUCT) and source.name.endswith(".c")


def _by_name(test, files):
    match = re.fullmatch(r"tests/unit/(\w+)/test_(\w+\.c)", test.path)
    if not match:
        return []
    same = [path for path in files if path.endswith("/" + match[2])]
    return same if len(same) == 1 else [path for path in same if match[1] in path.split("/")]


def test_subjects(sources):
    files = {s.path: s for s in sources if _needs_test(s)}
    tested = set(WITHOUT_TEST)
    for test in (s for s in sources if s.path.startswith("tests/") and s.name.startswith("test_")):
        named = _FIRST_LINE.fullmatch(test.lines[0])
        for name in named[1].split(", ") if named else ():
            found = [path for path in files if ("/" + path).endswith("/" + name)]
            tested.update(found)
            if len(found) != 1:
                yield test.at(
                    1,
                    "test-subject",
                    f"{len(found)} source files have the name {name}: "
                    "correct the name, or add its folder",
                )
        tested.update(_by_name(test, files))
    for path in sorted(set(files) - tested):
        yield files[path].at(
            1,
            "test-subject",
            "no test has the name of this file: add the name "
            "to the first line of a test, as in `Tests offer.c, commit.c.`",
        )
