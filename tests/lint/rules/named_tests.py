"""Prints the commands that run the tests of a source file, after `tests/run` has made build/dev.

    python3 tests/lint/rules/named_tests.py FILE...

A test names the files that it tests in a comment that begins with "Tests". Each name is as much of
the path as tells the file from all others, such as `step/step.c`. A C file called test_NAME.c
without such a comment tests NAME.c.
"""

import ast
import collections
import re
import subprocess
import sys
from pathlib import Path

TOP = Path(__file__).resolve().parents[3]
_PRODUCT = ("client/", "common/", "proto/", "server/")
_COMMENT = re.compile(r"^(?:# Tests .*(?:\n# .*)*|/\* Tests (?s:.*?)\*/)", re.MULTILINE)
_NAME = re.compile(r"[\w/]+\.(?:c|py)\b")


def _files():
    """A source archive has no git."""
    listed = subprocess.run(
        ["git", "ls-files"], cwd=TOP, capture_output=True, text=True, check=False
    )
    if listed.returncode == 0:
        return listed.stdout.splitlines()
    folders = (TOP / folder for folder in (*_PRODUCT, "tests"))
    return [str(path.relative_to(TOP)) for folder in folders for path in folder.rglob("*.*")]


def _is_source(path):
    is_product = path.startswith(_PRODUCT) and path.endswith((".c", ".py"))
    if not is_product or path.startswith("client/examples/"):
        return False
    return path.endswith(".c") or _has_code((TOP / path).read_text("utf-8"))


def _has_code(text):
    """A package's __init__.py may have only a docstring."""
    return not all(isinstance(statement, ast.Expr) for statement in ast.parse(text).body)


def find():
    """Returns the tests of each source file, and a message for each name that fits none or two."""
    files = _files()
    tests = {path: [] for path in files if _is_source(path)}
    by_name = collections.defaultdict(list)
    for path in tests:
        by_name[Path(path).name].append(path)
    faults = []
    for test in files:
        if not (test.startswith("tests/") and test.endswith((".c", ".py"))):
            continue
        comments = _COMMENT.findall((TOP / test).read_text("utf-8"))
        name = Path(test).name
        namesakes = (
            by_name[name.removeprefix("test_")] if re.fullmatch(r"test_\w+\.c", name) else []
        )
        named = list(namesakes) if len(namesakes) == 1 and not comments else []
        for comment in comments:
            for name in _NAME.findall(comment):
                fitting = [path for path in tests if f"/{path}".endswith(f"/{name}")]
                if len(fitting) == 1:
                    named += fitting
                else:
                    faults.append(f"{test}: '{name}' fits {fitting or 'no file'}")
        for path in dict.fromkeys(named):
            tests[path].append(test)
    return tests, faults


def command_for(test):
    if test.endswith(".c"):
        # The name of a program does not always follow from its file, so the whole folder runs.
        return f"ctest --test-dir build/dev/{Path(test).parent}  # has {Path(test).name}"
    is_for_pytorch = test.startswith("tests/python/") and not test.startswith(
        "tests/python/client/"
    )
    if is_for_pytorch or "importorskip" in (TOP / test).read_text("utf-8"):
        return f'build/venv/bin/python -m pytest -m "" {test}'
    return f'build/venv-service/bin/python -m pytest -m "" {test}'


def main():
    if len(sys.argv) < 2 or sys.argv[1] in ("-h", "--help"):
        sys.exit(__doc__)
    tests, _ = find()
    for argument in sys.argv[1:]:
        path = str(Path(argument).resolve().relative_to(TOP))
        path = re.sub(r"\.h$", ".c", path)
        if path not in tests:
            sys.exit(f"cannot list the tests of '{argument}': it is no source file of the product")
        for test in tests[path]:
            print(command_for(test))


if __name__ == "__main__":
    main()
