"""Runs the tests of gradfold, from a fresh clone to the table of results.

usage: tests/run [quick|gate|all|PART|PART/SUITE]... [--no-install]

  (nothing)       the everyday suites: about 7 minutes with two cores, builds included
  quick           style, unit tests and integration: 3 minutes once the tree is built
  gate            what .ci/run runs: about 25 minutes
  all             everything, about two hours
  PART            only the suites of a part: PARTS
  PART/SUITE      only this suite, and the build that it needs
  --list          print the chosen suites with their commands, and exit
  --no-install    do not install Debian packages
  --build FOLDER  the folder of the build trees (default: build)

build/logs/PART-SUITE.log has the output of each suite, and build/logs/figures all measurements.
If the variable CI is set, compiler warnings are errors. The last line is "N passed, N failed". The
exit status is 0 if nothing failed.
"""

import argparse
import collections
import concurrent.futures
import itertools
import os
import pathlib
import re
import signal
import subprocess
import sys
import threading
import time

# -- The suites -----------------------------------------------------------------------------------

# Commands run in bash, in the root of the tree. $BUILD is the build tree of the suite's $PART.
CONFIGURE = "cmake --preset $PART -S . -B $BUILD -DGRADFOLD_TESTS=ON -DGRADFOLD_WERROR=${CI:+ON}"
BUILD = f"{CONFIGURE} && cmake --build $BUILD -j $CORES"
PROGRAMS = "ctest --test-dir $BUILD --verbose --no-tests=error --timeout 300 -j $CORES"
INTEGRATION = "tests/integration/protocol/run --bin $BUILD/bin"
PYTHON = "tests/python/pypi $BUILD"
FULL_SIZE = "GRADFOLD_TEST_SCALE=1 "

# GRADFOLD_TEST_SCALE of each part: deadlines are N times longer and random tests N times shorter.
SCALE = {"release": 5, "asan": 5, "tsan": 10}
# I/O threads of the test servers. In other parts, the servers use their default.
IO_THREADS = {"asan": 1, "tsan": 2}


class Suite:
    """seconds: the duration on two idle cores. Two suites run at a time, except with `alone`."""

    def __init__(self, name, seconds, command, alone=False):
        self.part, _, self.title = name.partition("/")
        self.name, self.seconds, self.command, self.alone = name, seconds, command, alone


# Suites that run side by side stand together, the longest first.
EVERYDAY = [
    Suite("release/build", 90, BUILD, alone=True),
    Suite("release/programs", 30, f"{PROGRAMS} -E '^bench$'", alone=True),
    Suite("release/faults", 40, "tests/fault_injection/faults/run $BUILD --every 100", alone=True),
    Suite("release/python", 280, f"{PYTHON} --short --sample"),
    Suite("release/support", 170, INTEGRATION),
    Suite("release/kill", 50, "tests/fault_injection/kill/run $BUILD --kills 100"),
    Suite("release/command-line", 25, "tests/integration/cli/run $BUILD"),
    Suite(
        "source/style",
        10,
        "tests/lint/self_test && tests/lint/run --strict && tests/mutation/run --places",
    ),
    Suite("release/upgrade", 5, "tests/integration/upgrade/run $BUILD"),
]
QUICK = [
    suite
    for suite in EVERYDAY
    if suite.title in ("build", "programs", "integration", "style", "upgrade")
]
GATE = EVERYDAY + [
    Suite("asan/build", 90, BUILD, alone=True),
    Suite("asan/programs", 50, PROGRAMS, alone=True),
    Suite("release/conformance", 25, FULL_SIZE + "tests/verification/conformance/run $BUILD", alone=True),
    Suite("release/training-sample", 800, f"{PYTHON} -m training --sample"),
    Suite("release/more-python", 500, f"{PYTHON} --short --no-sample"),
    Suite("asan/support", 200, INTEGRATION),
    Suite("release/numpy-client", 60, "tests/python/run --short $BUILD"),
    Suite("source/types", 60, "tests/lint/types"),
    Suite("bugs/sample", 60, "tests/mutation/run --some 2"),
    Suite(
        "tsan/sample",
        50,
        f"{CONFIGURE} && cmake --build $BUILD --target test_client_threads "
        f"gradfoldd && {PROGRAMS} -R '^test_client_threads$'",
    ),
    Suite("proof/sample", 20, "tests/verification/proof/run --build $BUILD server/core/slots.c"),
    Suite("release/page-sample", 20, "tests/integration/dashboard/run $BUILD test_killed_worker"),
    Suite("release/install", 20, "tests/integration/install_test.sh $BUILD"),
    Suite(
        "release/chaos-over-tls",
        20,
        "tests/fault_injection/chaos/run $BUILD --seed 1 --contributions 1000000 --tls",
    ),
    Suite("asan/chaos", 20, "tests/fault_injection/chaos/run $BUILD --seed 1 --contributions 100000"),
    Suite("release/deploy-sample", 5, "tests/deploy/test_files.py $BUILD Configuration Template"),
    Suite("release/backward", 15, FULL_SIZE + "tests/verification/backward/run $BUILD"),
]
ALL = GATE + [
    Suite("release/every-fault", 250, "tests/fault_injection/faults/run $BUILD --full", alone=True),
    Suite("release/programs-at-full-size", 70, FULL_SIZE + PROGRAMS, alone=True),
    Suite("release/training", 1200, f"{PYTHON} -m training --no-sample"),
    Suite("release/integration-at-full-size", 150, FULL_SIZE + INTEGRATION),
    Suite("release/page", 80, "tests/integration/dashboard/run $BUILD"),
    Suite("release/chaos", 10, "tests/fault_injection/chaos/run $BUILD --seed 1 --contributions 1000000"),
    Suite("fuzz/targets", 340, "tests/fuzz/run --seconds 60 --build $BUILD", alone=True),
    Suite("tsan/build", 90, BUILD, alone=True),
    Suite("tsan/programs", 40, f"{PROGRAMS} -R '^test_(client|net|admin|base)'", alone=True),
    Suite("tsan/support", 400, INTEGRATION),
    Suite("tsan/backward", 20, "tests/verification/backward/run $BUILD"),
    Suite("tsan/chaos", 30, "tests/fault_injection/chaos/run $BUILD --seed 1 --contributions 100000"),
    Suite(
        "tsan/chaos-over-tls", 40, "tests/fault_injection/chaos/run $BUILD --seed 1 --contributions 100000 --tls"
    ),
    Suite(
        "tsan/delays",
        50,
        "LD_PRELOAD=$BUILD/bin/tests/libdelays.so "
        f"{PROGRAMS} -R '^test_(client|net|admin)' -E '^test_client_deadlines$'",
        alone=True,
    ),
    Suite("asan/faults", 60, "tests/fault_injection/faults/run $BUILD --every 40", alone=True),
    Suite("asan/conformance", 20, "tests/verification/conformance/run $BUILD", alone=True),
    Suite("asan/kill", 60, "tests/fault_injection/kill/run $BUILD --kills 50"),
    Suite("asan/backward", 20, "tests/verification/backward/run $BUILD"),
    Suite("asan/command-line", 60, "tests/integration/cli/run $BUILD"),
    Suite("asan/numpy-client", 100, "tests/python/run --short $BUILD"),
    Suite("bugs/seeded", 580, "tests/mutation/run", alone=True),
    Suite("release/power-loss", 50, "$BUILD/bin/tests/test_power --losses 100000"),
    Suite("release/soak", 62, "tests/fault_injection/chaos/soak $BUILD --seconds 60"),
    Suite("release/soak-over-tls", 122, "tests/fault_injection/chaos/soak $BUILD --seconds 120 --tls"),
    Suite("coverage/branches", 60, "tests/verification/coverage/run --build $BUILD", alone=True),
    Suite(
        "deploy/build",
        40,
        "rm -rf $BUILD/packages && cmake --preset deb -S . -B $BUILD "
        "-DGRADFOLD_WERROR=${CI:+ON} && cmake --build $BUILD -j $CORES && "
        "cpack --config $BUILD/CPackConfig.cmake",
        alone=True,
    ),
    Suite("deploy/files", 20, "tests/deploy/test_files.py $BUILD"),
    Suite("deploy/wheels", 400, "deploy/wheels && tests/deploy/wheels_test.py", alone=True),
    Suite("deploy/hosts", 30, "tests/deploy/hosts $BUILD"),
    Suite("deploy/servers", 60, "tests/deploy/servers $BUILD"),
    Suite("deploy/kubernetes", 40, "tests/deploy/kubernetes $BUILD $BUILD/debian"),
    Suite("deploy/packages", 130, "tests/deploy/packages $BUILD $BUILD/debian"),
    Suite("deploy/containers", 120, "tests/deploy/containers $BUILD/debian"),
    Suite("proof/contracts", 400, "tests/verification/proof/run --build $BUILD", alone=True),
    Suite("proof/broken", 200, "tests/verification/proof/breaks --quick --build $BUILD", alone=True),
]
PARTS = list(dict.fromkeys(suite.part for suite in ALL))

# -- Choosing ------------------------------------------------------------------------------------


def choose(names):
    if not names:
        return EVERYDAY
    if names == ["quick"]:
        return QUICK
    if names == ["gate"]:
        return GATE
    if "all" in names:
        return ALL
    unknown = set(names) - set(PARTS) - {suite.name for suite in ALL}
    if unknown:
        sys.exit(f"tests/run: cannot find the part or suite '{min(unknown)}': see --list")
    parts = {name.partition("/")[0] for name in names}
    return [
        suite
        for suite in ALL
        if suite.part in names
        or suite.name in names
        or suite.title == "build"
        and suite.part in parts
    ]


# -- Counting ------------------------------------------------------------------------------------


def count_programs(log):
    """Counts the tests in the output of `ctest --verbose`. A program without a count is one test,
    and so is a program that fails without a failed test."""
    counts = collections.Counter()
    for program, word, number in re.findall(
        r"^(\d+): \[  (PASSED|FAILED)  \] .*?(\d+) test\(s\)[.,]", log, re.M
    ):
        counts[program, word] += int(number)
    passed = failed = 0
    for program, verdict in re.findall(r"^ *\d+/\d+ Test +#(\d+): .*?(Passed|\*\*\*)", log, re.M):
        good, bad = counts[program, "PASSED"], counts[program, "FAILED"]
        passed += good or verdict == "Passed"
        failed += bad or verdict != "Passed"
    return passed, failed


def count(log, status):
    """Returns (passed, failed). A suite that prints no count is one test."""
    reported = re.findall(r"^(\d+) passed, (\d+) failed", log, re.M)
    if reported:
        passed, failed = map(int, reported[-1])
    elif "Internal ctest changing into directory" in log:
        passed, failed = count_programs(log)
    else:
        passed, failed = int(status == 0), 0
    return passed, failed or int(status != 0)


# -- Running -------------------------------------------------------------------------------------


def clock(seconds):
    return f"{int(seconds) // 60}:{int(seconds) % 60:02}"


class Run:
    """Runs the chosen suites in their order and keeps their results."""

    def __init__(self, chosen, options):
        self.chosen, self.build = chosen, pathlib.Path(options.build).resolve()
        self.started = int(os.environ.get("GRADFOLD_TESTS_STARTED", time.time()))
        self.results = {}
        self.broken = set()  # parts whose build has failed
        self.processes, self.lock = set(), threading.Lock()
        self.logs = self.build / "logs"
        self.logs.mkdir(parents=True, exist_ok=True)
        (self.logs / "figures").write_text("")

    def say(self, text):
        with self.lock:
            print(f"{clock(time.time() - self.started):>6}  {text}", flush=True)

    def seconds_left(self):
        """Estimates the time for the other suites from the speed of this machine so far."""
        waiting = [
            s for s in self.chosen if s.name not in self.results and s.part not in self.broken
        ]
        expected = sum(s.seconds for s in self.chosen if s.name in self.results)
        taken = sum(seconds for _, _, seconds in self.results.values())
        pace = taken / expected if expected > 60 else 1
        return pace * sum(s.seconds if s.alone else s.seconds / 2 for s in waiting)

    def environment(self, suite):
        return {
            "ASAN_OPTIONS": "strict_string_checks=1:quarantine_size_mb=64",  # of 256
            "UBSAN_OPTIONS": "print_stacktrace=1",
            "TSAN_OPTIONS": "second_deadlock_stack=1",
            **os.environ,
            "PART": suite.part,
            "BUILD": str(self.build / suite.part),
            "CORES": str(os.cpu_count()),
            "GRADFOLD_TEST_SCALE": str(SCALE.get(suite.part, 1)),
            **(
                {"GRADFOLDD_IO_THREADS": str(IO_THREADS[suite.part])}
                if suite.part in IO_THREADS
                else {}
            ),
        }

    def execute(self, suite, log):
        """Runs a suite. Returns its exit status, or None if it took ten times too long."""
        limit = time.time() + 60 + 10 * suite.seconds
        process = subprocess.Popen(
            ["bash", "-c", suite.command],
            env=self.environment(suite),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self.processes.add(process)
        try:
            while time.time() < limit:
                try:
                    return process.wait(timeout=60)
                except subprocess.TimeoutExpired:
                    self.say(f"...     {suite.name} is still running")
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            return None
        finally:
            self.processes.discard(process)

    def run(self, suite):
        if suite.part in self.broken:
            return
        self.say(f"start   {suite.name}")
        path = self.logs / f"{suite.name.replace('/', '-')}.log"
        started = time.time()
        with open(path, "wb") as log:
            status = self.execute(suite, log)
        text = path.read_text(errors="replace")
        passed, failed = count(text, status)
        seconds = time.time() - started
        self.results[suite.name] = passed, failed, seconds
        if failed and suite.title == "build":
            self.broken.add(suite.part)
        self.say(
            f"{'FAILED ' if failed else 'ok     '} {suite.name}: {passed} passed, {failed} "
            f"failed in {clock(seconds)}; about {clock(self.seconds_left())} left"
        )
        if skipped := re.search(r"failed: SKIPPED, (.*)", text):
            self.say(f"skipped {suite.name}: {skipped[1]}")
        with self.lock:
            self.keep_figures(suite, text)
            if failed:
                show_failure(text, status, path)

    def keep_figures(self, suite, text):
        found = re.findall(r"^(?:\d+: )?result: (.*)", text, re.M)
        if found:
            with open(self.logs / "figures", "a", encoding="utf-8") as file:
                file.write("\n".join([f"== {suite.name}", *found, "", ""]))

    def run_all(self):
        for alone, suites in itertools.groupby(self.chosen, lambda suite: suite.alone):
            with concurrent.futures.ThreadPoolExecutor(1 if alone else 2) as pool:
                for _ in pool.map(self.run, suites):
                    pass

    def stop(self, number, _):
        for process in list(self.processes):
            os.killpg(process.pid, signal.SIGKILL)
        print("\ntests/run: stopped by a signal", flush=True)
        os._exit(128 + number)

    def report(self):
        print(f"\n{'suite':<34}{'passed':>8}{'failed':>8}{'time':>8}")
        for suite in self.chosen:
            if suite.name in self.results:
                passed, failed, seconds = self.results[suite.name]
                print(f"{suite.name:<34}{passed:>8}{failed:>8}{clock(seconds):>8}")
            else:
                print(f"{suite.name:<34}not run: its build failed")
        passed, failed = (sum(r[i] for r in self.results.values()) for i in range(2))
        print(f"\n{clock(time.time() - self.started)} in all; logs and figures are in {self.logs}")
        print(f"{passed} passed, {failed} failed")
        return 1 if failed else 0


def show_failure(text, status, path):
    lines = text.rstrip().split("\n")
    telling = [
        line
        for line in lines[:-40]
        if re.search(r"[Ee]rror:|ERROR|FAIL|not ok|LINE  |Sanitizer", line)
    ]
    print("\n".join(["", *telling[:40], "-- the end of the log", *lines[-40:]]))
    how = "took too long" if status is None else f"ended with status {status}"
    print(f"-- the suite {how}; the whole log: {path}\n", flush=True)


def install(chosen):
    """Installs the packages of the chosen suites. The everyday suites need few."""
    wanted = ["--test"]
    if any(suite not in EVERYDAY for suite in chosen):
        wanted.append("--all-tests")
    if any(suite.part == "deploy" for suite in chosen):
        wanted.append("--deploy-test")
    done = subprocess.run(["deploy/install-deps", *wanted], check=False, stdin=subprocess.DEVNULL)
    if done.returncode != 0:
        print("0 passed, 1 failed")
        sys.exit(1)


def main():
    parser = argparse.ArgumentParser(
        usage=__doc__.replace("PARTS", ", ".join(PARTS)), add_help=False
    )
    parser.add_argument("names", nargs="*")
    parser.add_argument("--no-install", action="store_true")
    parser.add_argument("--build", default="build")
    parser.add_argument("--list", action="store_true")
    parser.add_argument("-h", "--help", action="store_true")
    options = parser.parse_args()
    if options.help:
        print(parser.usage)
        return 0
    chosen = choose(options.names)
    if options.list:
        print("\n".join(f"{suite.name:<34}{suite.command}" for suite in chosen))
        return 0
    if not options.no_install:
        install(chosen)
    run = Run(chosen, options)
    signal.signal(signal.SIGINT, run.stop)
    signal.signal(signal.SIGTERM, run.stop)
    run.run_all()
    return run.report()


if __name__ == "__main__":
    sys.exit(main())
