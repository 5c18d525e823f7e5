"""Which files tests/lint/clang-tidy checks, in a small tree without git."""

import json
import shutil
import subprocess

import pytest
from pages import TOP

SOUND = "int NAME(int a);\n"
FLAWED = "static inline int NAME(int a)\n{\n    return a == a;\n}\n"
OLD_SOURCE, OLD_HEADER = "common/base/arena.c", "common/base/arena.h"


def check(tree, files):
    shutil.copytree(TOP / "tests/lint", tree / "tests/lint")
    shutil.copy(TOP / ".clang-tidy", tree)
    (tree / "common/base").mkdir(parents=True)
    (tree / "build").mkdir()
    for number, (path, text) in enumerate(files.items()):
        (tree / path).write_text(text.replace("NAME", f"function_{number}"))
    compiler = "cc -Werror -ffat-lto-objects -mstringop-strategy=libcall -c"
    commands = [
        {"directory": str(tree), "file": str(tree / path), "command": f"{compiler} {tree / path}"}
        for path in files
        if path.endswith(".c") and "unbuilt" not in path
    ]
    (tree / "build/compile_commands.json").write_text(json.dumps(commands))
    command = [tree / "tests/lint/clang-tidy", tree / "build"]
    return subprocess.run(command, capture_output=True, text=True)


@pytest.mark.parametrize(
    "files, count",
    [
        ({OLD_SOURCE: FLAWED}, 0),
        ({OLD_HEADER: FLAWED, "common/base/new.c": '#include "arena.h"\n'}, 1),
        ({OLD_SOURCE: '#include "new.h"\n' + FLAWED, "common/base/new.h": SOUND}, 1),
    ],
)
def test_a_flaw_in_an_old_file_passes(tmp_path, files, count):
    done = check(tmp_path, files)
    assert (done.returncode, done.stdout) == (0, f"clang-tidy: {count} files, 0 with findings\n")


@pytest.mark.parametrize("name", ["new.c", "new.h"])
def test_a_flaw_in_a_new_file_fails(tmp_path, name):
    files = {OLD_SOURCE: '#include "new.h"\n', "common/base/new.h": SOUND}
    done = check(tmp_path, files | {f"common/base/{name}": FLAWED})
    assert done.returncode == 1 and f"{name}:3:" in done.stdout, done.stdout + done.stderr


def test_a_new_file_of_the_product_that_the_build_lacks_is_refused(tmp_path):
    done = check(tmp_path, {"common/base/unbuilt.c": SOUND})
    assert done.returncode == 1 and "does not compile it" in done.stderr
