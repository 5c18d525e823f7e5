# Tests job_options.py.
"""A program in C gets the options of `gradfold worker`, and the examples compile as C++."""

import os
import re
import shutil
import subprocess

import network
import pytest
from pages import PAGES, TOP, blocks

# With an argument, it crashes after step 9. Its last gradient is a NaN if NAN_AT_END is set.
PROGRAM = r"""
#include <gradfold/elastic.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int main(int argc, char **argv)
{
    float weights[4] = {1, 2, 3, 4}, gradient[4];
    const uint64_t shape[] = {2, 2};
    const gf_array array = {
        .name = "weights", .dtype = GF_F32, .shape = shape, .ndim = 2, .data = weights};
    const gf_loop_args args = {.size = sizeof args, .microbatches = 2, .gradients = &array,
                               .n_gradients = 1, .state = {&array, 1}};
    gf_loop *loop;
    gf_error error;
    if (gf_loop_open(NULL, &args, &loop, &error) != GF_OK)
        return puts(error.message), 1;
    for (uint64_t step; gf_loop_next_step(loop, 12, &step);) {
        for (uint32_t index; gf_loop_next_microbatch(loop, &index);) {
            for (int i = 0; i < 4; i++)
                gradient[i] = step == 11 && getenv("NAN_AT_END") ? NAN : weights[i] + index;
            gf_loop_push(loop, index, (const void *[]){gradient}, NULL, 1);
        }
        if (gf_loop_mean(loop, (void *[]){gradient}))
            for (int i = 0; i < 4; i++)
                weights[i] -= 0.1f * gradient[i];
        if (step == 9 && argc > 1)
            _exit(1);
    }
    if (gf_loop_error(loop, &error) != GF_OK)
        return puts(error.message), 1;
    printf("weights %a %a\n", weights[0], weights[1]);
}
"""


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    path = tmp_path_factory.mktemp("c") / "program"
    library = os.environ["GRADFOLD_LIBRARY"]
    command = ["cc", "-o", path, f"-I{TOP}/include", "-xc", "-", "-xnone", library]
    command.append(f"-Wl,-rpath,{os.path.dirname(library)}")
    subprocess.run(command, input=PROGRAM, text=True, check=True)
    return path


@pytest.fixture
def run(running, tmp_path):
    """Runs a command that uses the test's server, and returns its output."""

    def run_command(*words, **variables):
        variables = network.environment(tmp_path) | {"GRADFOLD_SERVER": running.unix} | variables
        return subprocess.run(
            words, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ).stdout

    return run_command


def worker(job):
    return "gradfold", "worker", "--job", job


@pytest.mark.slow
def test_a_program_in_c_gets_the_job_and_the_steps_between_checkpoints(run, program, name):
    command = *worker(name), "--checkpoint-every", "4", program
    run(*command, "crash")
    assert re.search(f"job '{name}' resumes .* with the checkpoint of step 8", run(*command))


@pytest.mark.slow
def test_the_other_options_reach_a_program_in_c_or_cause_a_warning(run, program, name):
    options = "--rounding=fine", "--non-finite=propagate", "--microbatches=3", "--local-steps=5"
    said = run(*worker(name), *options, program, NAN_AT_END="1")
    assert re.search("weights -?nan", said)
    assert re.findall(r"(GRADFOLD_\w+)=.*has no effect", said) == [
        "GRADFOLD_MICROBATCHES",
        "GRADFOLD_LOCAL_STEPS",
    ]
    assert "rounding" in run(program, GRADFOLD_JOB=name)  # the job has a different one


@pytest.mark.slow
def test_a_program_in_c_reaches_a_url_with_the_python_of_the_command(run, program, name, tmp_path):
    pytest.importorskip("fsspec")
    (tmp_path / "jobs").mkdir()
    url = f"local://{tmp_path}/jobs"
    said = run(*worker(name), "--checkpoint-dir", url, "env", "PATH=/no-python", program)
    assert list(tmp_path.glob(f"jobs/{name}/step-00000012-*")), said


@pytest.mark.parametrize("text", ["0", "-1", "2x", str(2**32)])
def test_a_wrong_number_of_steps_between_checkpoints_is_refused(run, program, name, text):
    said = run(program, GRADFOLD_JOB=name, GRADFOLD_CHECKPOINT_EVERY=text)
    assert f"GRADFOLD_CHECKPOINT_EVERY '{text}'" in said


def test_a_loop_without_a_name_says_how_to_give_one(run, program):
    assert "gradfold worker --job NAME" in run(program, GRADFOLD_JOB="")


@pytest.mark.skipif(not shutil.which("c++"), reason="needs a compiler for C++")
def test_the_examples_compile_as_cpp():
    """The other blocks of the pages are parts of worker.c, as test_doc_commands.py checks."""
    programs = [text for page in PAGES for text in blocks(page, "c") if "main(" in text]
    programs += [path.read_text("utf-8") for path in TOP.glob("client/examples/*.c")]
    command = ["c++", "-std=c++20", "-pedantic-errors", "-Wall", "-Werror", "-fsyntax-only"]
    command += [f"-I{TOP}/include", f"-I{TOP}/client/examples", "-xc++", "-"]
    for text in programs:
        subprocess.run(command, input=text, text=True, check=True)
