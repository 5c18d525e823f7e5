"""Tests the rules of tests/lint: each must report wrong code, and accept right code."""

import os
import tempfile
import unittest

from rules import (
    c_text,
    calls,
    layers,
    registered,
    structure,
    subjects,
    text,
    tools,
    version,
)
from rules.source import Source


def rules_fired(rule, path, body, **more):
    return [f.rule for f in rule(Source(path, body, **more))]


class IncludeDirection(unittest.TestCase):
    def fires(self, path, included):
        return bool(rules_fired(layers.include_direction, path, f"#include {included}\n"))

    def test_against_the_direction(self):
        for path, included in (
            ("common/base/a.c", '"core/core.h"'),
            ("common/base/a.c", '"proto/frame.h"'),
            ("server/fold/a.c", '"core/core.h"'),
            ("server/core/a.c", '"net/net.h"'),
            ("server/core/a.c", '"proto/frame.h"'),
            ("proto/a.c", '"core/core.h"'),
            ("client/lib/a.c", '"core/core.h"'),
            ("client/lib/a.c", '"net/net.h"'),
            ("client/cli/a.c", '"proto/frame.h"'),
            ("server/core/a.c", '"gradfold.pb-c.h"'),
            ("server/net/a.c", "<gradfold/gradfold.h>"),
        ):
            self.assertTrue(self.fires(path, included), f"{path} {included}")

    def test_only_the_server_sees_the_server(self):
        inside = [folder for folder in layers.MAY_SEE if folder.split("/")[0] == "server"]
        for folder in layers.MAY_SEE.keys() - inside:
            for layer in inside:
                included = f'"{layer.split("/")[-1]}/a.h"'
                self.assertTrue(self.fires(f"{folder}/a.c", included), f"{folder} {included}")

    def test_siblings(self):
        self.assertTrue(self.fires("server/net/a.c", '"admin/admin.h"'))
        self.assertTrue(self.fires("server/wire/a.c", '"net/net.h"'))
        self.assertTrue(self.fires("server/admin/a.c", '"net/net.h"'))
        self.assertTrue(self.fires("server/admin/a.c", '"wire/encode.h"'))

    def test_climbing_and_unknown(self):
        for included in ('"../base/code.h"', '"base/../core/core.h"', '"code.h"', '"nowhere/a.h"'):
            self.assertTrue(self.fires("server/core/a.c", included), included)
        self.assertTrue(self.fires("tests/unit/core/a.c", '"../../support/a.h"'))

    def test_the_world_in_a_pure_layer(self):
        for folder in ("common/base", "server/fold", "server/core"):
            for header in (
                "uv.h",
                "sys/socket.h",
                "time.h",
                "pthread.h",
                "threads.h",
                "protobuf-c/protobuf-c.h",
                "sys/epoll.h",
            ):
                self.assertTrue(self.fires(f"{folder}/a.c", f"<{header}>"), f"{folder} {header}")
        for folder in ("server/fold", "server/core"):  # base/ maps the memory that clients share
            self.assertTrue(self.fires(f"{folder}/a.c", "<fcntl.h>"), folder)

    def test_library_of_another_layer(self):
        self.assertTrue(self.fires("server/net/a.c", "<microhttpd.h>"))
        self.assertTrue(self.fires("client/lib/a.c", "<uv.h>"))
        self.assertTrue(self.fires("server/wire/a.c", "<uv.h>"))

    def test_a_link_knows_the_public_types_alone(self):
        self.assertFalse(self.fires("client/link/a.c", "<gradfold/types.h>"))
        self.assertFalse(self.fires("client/link/a.c", '"gradfold/types.h"'))
        self.assertTrue(self.fires("client/link/a.c", "<gradfold/gradfold.h>"))
        self.assertTrue(self.fires("client/link/a.c", '"lib/client.h"'))
        self.assertFalse(self.fires("client/lib/a.c", '"link/link.h"'))

    def test_what_is_right(self):
        for path, included in (
            ("server/core/a.c", '"fold/fold.h"'),
            ("server/net/a.c", '"proto/frame.h"'),
            ("server/server.c", '"admin/admin.h"'),
            ("client/lib/a.c", '"proto/frame.h"'),
            ("proto/a.c", '"gradfold.pb-c.h"'),
            ("client/lib/a.c", "<gradfold/gradfold.h>"),
            ("server/net/a.c", '"wire/decode.h"'),
            ("server/net/a.c", "<uv.h>"),
            ("client/cli/a.c", '"output.h"'),
            ("tests/unit/core/a.c", '"core/core.h"'),
            ("server/main.c", '"server.h"'),
        ):
            self.assertFalse(self.fires(path, included), f"{path} {included}")


class Calls(unittest.TestCase):
    def fires(self, path, body):
        return bool(rules_fired(calls.banned_calls, path, body))

    def test_everywhere(self):
        for name in calls.EVERYWHERE:
            body = f"void f(void)\n{{\n    {name}(x);\n}}\n"
            self.assertTrue(self.fires("tests/unit/a/a.c", body), name)

    def test_in_what_is_shipped(self):
        for name in calls.SHIPPED:
            body = f"void f(void)\n{{\n    {name}(x);\n}}\n"
            self.assertTrue(self.fires("server/net/a.c", body), name)
            self.assertFalse(self.fires("client/cli/a.c", body), name)
        self.assertFalse(self.fires("common/base/must.c", "void f(void)\n{\n    abort();\n}\n"))

    def test_in_pure_layers(self):
        for name in calls.PURE:
            body = f"void f(void)\n{{\n    {name}(x);\n}}\n"
            self.assertTrue(self.fires("server/core/a.c", body), name)
            self.assertFalse(self.fires("server/net/a.c", body), name)

    def test_waiting_for_luck(self):
        self.assertTrue(self.fires("tests/unit/net/a.c", "void f(void)\n{\n    usleep(10);\n}\n"))

    def test_words_that_only_look_like_it(self):
        body = '/* strcpy(a) */ void f(void)\n{\n    my_strcpy(a, "atoi(x)");\n    t->time(1);\n}\n'
        self.assertFalse(self.fires("server/core/a.c", body))


class MutableGlobals(unittest.TestCase):
    def fires(self, body):
        return bool(rules_fired(calls.mutable_globals, "server/net/a.c", body))

    def test_fires(self):
        for body in (
            "static int count;\n",
            "int count = 3;\n",
            "static struct x table[2] = {{1}};\n",
            "_Thread_local int depth;\n",
            "static struct {\n    int a;\n} state;\n",
            "void f(void)\n{\n    static int calls;\n    calls++;\n}\n",
        ):
            self.assertTrue(self.fires(body), body)

    def test_constants_types_and_prototypes(self):
        for body in (
            "static const int table[] = {1, 2};\n",
            "struct x {\n    int a;\n};\n",
            "enum { A = 1, B };\n",
            "__extension__ typedef __int128 wide;\n",
            "extern int there;\n",
            "static int f(int a);\n",
            "struct later;\n",
            "static const struct {\n    int a;\n} rows[] = {{1}};\n",
            "int f(void)\n{\n    int local = 1;\n    return local;\n}\n",
            "int main(void)\n{\n    static struct big big;\n    return run(&big);\n}\n",
            'void f(void)\n{\n    static const char name[] = "x";\n    use(name);\n}\n',
        ):
            self.assertFalse(self.fires(body), body)


class Structure(unittest.TestCase):
    def fired(self, rule, **files):
        """files: NAME=TEXT. In the name, __ is a slash, and the suffix _c or _h is .c or .h."""
        sources = [
            Source(name.replace("__", "/")[:-2] + "." + name[-1], text)
            for name, text in files.items()
        ]
        return [(f.path, f.rule) for f in rule(sources)]

    def test_a_function_name_is_defined_in_one_file(self):
        body = "static void run(void)\n{\n}\n"
        fired = self.fired(structure.function_names, server__a_c=body, client__b_c=body)
        self.assertEqual(fired, [("client/b.c", "function-name")])
        self.assertFalse(self.fired(structure.function_names, server__a_c=body, tests__b_c=body))
        caller = "void run(void);\nvoid f(void)\n{\n    run();\n}\n"
        self.assertFalse(self.fired(structure.function_names, server__a_c=body, server__b_c=caller))
        main = "int main(void)\n{\n}\n"
        self.assertFalse(self.fired(structure.function_names, server__a_c=main, client__b_c=main))

    def test_a_struct_tag_is_defined_in_one_file(self):
        body = "struct link {\n    int a;\n};\n"
        fired = self.fired(structure.struct_tags, server__a_h=body, client__b_c=body)
        self.assertEqual(fired, [("client/b.c", "struct-tag")])
        self.assertFalse(
            self.fired(
                structure.struct_tags,
                server__a_h=body,
                server__b_c="struct link;\nstatic struct link *one;\n",
            )
        )

    def test_a_header_name_occurs_once(self):
        fired = self.fired(structure.header_names, server__net__state_h="", client__state_h="")
        self.assertEqual(fired, [("client/state.h", "header-name")])
        self.assertFalse(self.fired(structure.header_names, server__state_h="", tests__state_h=""))

    def chain(self, *names, folder="server"):
        """Each file calls the next one, and the last one calls the first."""
        return {
            f"{folder}__{name}_c": f"void {name}_go(void)\n{{\n    {callee}_go();\n}}\n"
            for name, callee in zip(names, names[1:] + names[:1])
        }

    def test_a_circle_of_more_than_three_files(self):
        fired = self.fired(structure.circles, **self.chain("a", "b", "c", "d"))
        self.assertEqual(fired, [("server/a.c", "circle")])
        self.assertFalse(self.fired(structure.circles, **self.chain("a", "b", "c")))
        open_chain = self.chain("a", "b", "c", "d", "e")
        open_chain["server__e_c"] = "void e_go(void)\n{\n}\n"
        self.assertFalse(self.fired(structure.circles, **open_chain))

    def test_a_circle_through_a_function_pointer(self):
        files = self.chain("a", "b", "c", "d")
        files["server__d_c"] = "void d_go(void)\n{\n    later(a_go);\n}\n"
        self.assertTrue(self.fired(structure.circles, **files))


class Text(unittest.TestCase):
    def test_line_columns(self):
        fired = rules_fired(text.line_columns, "server/a.c", "x" * 101 + "\n" + "y" * 100 + "\n")
        self.assertEqual(fired, ["line-columns"])

    def test_left_over_marks(self):
        for mark in map(str.upper, ("todo", "fixme", "xxx")):
            self.assertTrue(rules_fired(text.left_over_marks, "a.md", f"a {mark}: later\n"))
        self.assertFalse(rules_fired(text.left_over_marks, "a.md", "a." + "X" * 6 + "\n"))

    def test_machine_traces(self):
        for trace in ("/home" + "/me/x", "/mnt" + "/tree", "pypi" + ".org", "deb.debian" + ".org"):
            self.assertTrue(rules_fired(text.machine_traces, "a.md", f"see {trace}\n"), trace)
        for fine in ("/tmp/x", "build/release/bin", "/usr/bin/python3", "server/net/work/x"):
            self.assertFalse(rules_fired(text.machine_traces, "a.md", f"see {fine}\n"), fine)

    def test_line_ends(self):
        self.assertEqual(rules_fired(text.line_ends, "a.md", "a \nb\n"), ["trailing-space"])
        self.assertEqual(rules_fired(text.line_ends, "a.md", "a"), ["final-newline"])
        self.assertEqual(rules_fired(text.line_ends, "a.md", "a\n\n"), ["final-newline"])
        self.assertEqual(rules_fired(text.line_ends, "a.md", "a\n"), [])

    def test_tabs(self):
        self.assertEqual(rules_fired(text.tabs, "a.c", "\tint a;\n"), ["tab"])

    def test_shebangs(self):
        self.assertTrue(rules_fired(text.shebangs, "deploy/a", "echo\n", executable=True))
        self.assertTrue(rules_fired(text.shebangs, "deploy/a", "#!/bin/sh\n"))
        self.assertFalse(rules_fired(text.shebangs, "deploy/a", "#!/bin/sh\n", executable=True))

    def test_header_guards(self):
        self.assertTrue(rules_fired(text.header_guards, "a.h", "int a;\n"))
        self.assertFalse(rules_fired(text.header_guards, "a.h", "#pragma once\n"))
        self.assertTrue(rules_fired(text.header_guards, "include/gradfold/a.h", "#pragma once\n"))
        guard = "#ifndef GRADFOLD_A_H\n#define GRADFOLD_A_H\n#endif\n"
        self.assertFalse(rules_fired(text.header_guards, "include/gradfold/a.h", guard))


class Registered(unittest.TestCase):
    def fired(self, cmake):
        sources = [
            Source("tests/CMakeLists.txt", "foreach(area core)\n"),
            Source("tests/unit/core/CMakeLists.txt", cmake),
            Source("tests/unit/core/test_round.c", ""),
        ]
        return [f.rule for f in registered.registered_tests(sources)]

    def test_programs(self):
        self.assertEqual(self.fired("gradfold_test(test_round SOURCES test_round.c)\n"), [])
        self.assertEqual(self.fired("gradfold_test(test_push)\n"), ["registered"])

    def test_areas(self):
        sources = [
            Source("tests/CMakeLists.txt", "foreach(area core)\n"),
            Source("tests/unit/net/CMakeLists.txt", "test_a\n"),
            Source("tests/unit/net/test_a.c", ""),
        ]
        self.assertEqual(len(list(registered.registered_tests(sources))), 1)

    def test_cases(self):
        case = "static void counts_once(void **state)\n{\n}\n"
        table = "int main(void)\n{\n    cmocka_unit_test(counts_once);\n}\n"
        self.assertTrue(rules_fired(registered.registered_cases, "tests/unit/a/t.c", case))
        case += table
        self.assertFalse(rules_fired(registered.registered_cases, "tests/unit/a/t.c", case))


class Subjects(unittest.TestCase):
    def fired(self, name, first_line):
        sources = [Source("server/core/round.c", ""), Source(f"tests/unit/core/{name}", first_line)]
        return [f.path for f in subjects.test_subjects(sources)]

    def test_found_by_name_or_first_line(self):
        self.assertEqual(self.fired("test_round.c", ""), [])
        self.assertEqual(self.fired("test_quorum.c", "/* Tests core/round.c. */\n"), [])

    def test_a_file_without_a_test(self):
        self.assertEqual(self.fired("test_quorum.c", ""), ["server/core/round.c"])

    def test_a_subject_that_is_gone(self):
        self.assertEqual(
            self.fired("test_quorum.c", "/* Tests round.c, gone.c. */\n"),
            ["tests/unit/core/test_quorum.c"],
        )


class Version(unittest.TestCase):
    def test_copies_follow_the_header(self):
        header = Source(
            version.HEADER,
            "#define GF_VERSION_MAJOR 1\n#define GF_VERSION_MINOR 2\n#define GF_VERSION_PATCH 3\n",
        )
        for copied, wrong in (("1.2.3", 0), ("1.2.30", len(version.COPIES))):
            copies = [Source(path, f"newTag: {copied}\n") for path in version.COPIES]
            self.assertEqual(len(list(version.version_copies([header, *copies]))), wrong)


class Tools(unittest.TestCase):
    def fired(self, rule, path, body):
        with tempfile.TemporaryDirectory() as top:
            full = os.path.join(top, path)
            os.makedirs(os.path.dirname(full), exist_ok=True)
            with open(full, "w", encoding="utf-8") as f:
                f.write(body)
            return [f.rule for f in rule([Source(path, body)], top)]

    def test_clang_format(self):
        self.assertEqual(self.fired(tools.clang_format, "a.c", "int  a ;\n"), ["clang-format"])
        self.assertEqual(self.fired(tools.clang_format, "a.c", "int a;\n"), [])

    def test_shellcheck(self):
        self.assertTrue(self.fired(tools.shellcheck, "a.sh", "#!/bin/sh\nlocal y\n"))
        self.assertEqual(self.fired(tools.shellcheck, "a.sh", "#!/bin/sh\necho a\n"), [])


class ReadingC(unittest.TestCase):
    def test_functions_are_found_whatever_stands_around_them(self):
        body = (
            "#define TWICE(x) \\\n    do { x; x; } while (0)\nstatic const int a[] = {1, 2};\n"
            "struct s {\n    int (*f)(void);\n};\n/* { */\nstatic int\nfirst(struct s *s)\n{\n"
            "    char c = '{';\n    return s->f() + \"}\"[0];\n}\n"
            "MUST_USE int second(void) {\n}\n"
        )
        found = c_text.functions(c_text.strip(body))
        self.assertEqual([(f.name, f.line) for f in found], [("first", 8), ("second", 14)])
