"""Tests the rules of tests/lint: each must report wrong code, and accept right code."""

import unittest

from rules import layers, registered, variables, version
from rules.source import Source


def rules_fired(rule, path, body, **more):
    return [f.rule for f in rule(Source(path, body, **more))]


class Variables(unittest.TestCase):
    def test_only_the_table_reads_variables(self):
        for path, body, fires in (
            ("client/lib/a.c", 'text = getenv("GRADFOLD_A");', True),
            ("client/python/gradfold/a.py", "os.environ.get(env.JOB)", True),
            ("client/python/gradfold/a.py", 'os.getenv("GRADFOLD_A")', True),
            ("client/python/gradfold/a.py", 'os.environ.get("MASTER_ADDR")', False),
            ("common/base/settings.c", "getenv(name)", False),
            ("tests/unit/a.c", "getenv(name)", False),
        ):
            self.assertEqual(bool(rules_fired(variables.one_table_of_variables, path, body)), fires)


class IncludeDirection(unittest.TestCase):
    def fires(self, path, included):
        return bool(rules_fired(layers.include_direction, path, f"#include {included}\n"))

    def test_against_the_direction(self):
        for path, included in (
            ("common/base/a.c", '"core/core.h"'),
            ("common/base/a.c", '"proto/frame.h"'),
            ("common/fold/a.c", '"core/core.h"'),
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
        for folder in ("common/base", "common/fold", "server/core"):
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
        for folder in ("common/fold", "server/core"):  # base/ maps the memory that clients share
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


class Version(unittest.TestCase):
    def test_copies_follow_the_header(self):
        header = Source(
            version.HEADER,
            "#define GF_VERSION_MAJOR 1\n#define GF_VERSION_MINOR 2\n#define GF_VERSION_PATCH 3\n",
        )
        for copied, wrong in (("1.2.3", 0), ("1.2.30", len(version.COPIES))):
            copies = [Source(path, f"newTag: {copied}\n") for path in version.COPIES]
            self.assertEqual(len(list(version.version_copies([header, *copies]))), wrong)
