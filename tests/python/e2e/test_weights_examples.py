"""Runs the examples and the guides in which the server holds the weights, with kills."""

import contextlib
import re
import subprocess

import harness
import pytest
from cluster import run_script
from pages import pasted
from server import wait_until
from test_examples import EXAMPLES, run_all, start, worker_command

import gradfold


def train_with_kills(tmp_path, script, workers, last_version, option, creator=()):
    """Returns the numbers that a worker prints at the end.

    The first workers would never end, so each kill hits the training. Their successors are as many
    as a round needs, and end it.

    creator: the options of a process that only creates the job, unless the workers do that."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(harness.checked_server(state_dir=tmp_path / "state"))
        address = server.address
        client = stack.enter_context(gradfold.connect(address))

        def command(worker, last, *options):
            place = script, address, "job", worker, workers
            return worker_command(*place, f"{option}={last}", *options)

        def await_more_versions(count, running):
            def version():
                for process in running:
                    assert process.poll() is None, process.stdout.read()
                return (client.describe("job").version or 0) if client.jobs() else 0

            wanted = version() + count
            wait_until(lambda: version() >= wanted, f"version {wanted}")

        if creator:
            run_all([command(0, last_version, *creator)])
        processes = [stack.enter_context(start(command(i, 10**9))) for i in range(workers)]
        for process in processes:
            stack.callback(process.kill)
        await_more_versions(last_version // 3, processes)
        stored = client.describe("job").version
        harness.restart(server)
        assert client.pull("job").round >= stored
        await_more_versions(last_version // 3, processes)
        processes[0].kill()
        await_more_versions(last_version // 10, processes[1:])
        for process in processes:
            process.kill()
            process.wait()

        job = client.describe("job")
        last = max(last_version, job.version + 10)
        said = "".join(run_all(command(worker, last) for worker in range(job.quorum)))
        assert creator or "continues job 'job' at version" in said
        client.close()
        harness.restart(server)  # so that the server has surely noticed that all clients have left
        rules = {"quorum": job.quorum, "grace": job.grace, "optimizer": job.optimizer}
        with (
            gradfold.connect(address) as late,
            pytest.raises(gradfold.AlreadyExists, match="ended"),
        ):
            late.create_job("job", job.nodes, workers, initial={}, **rules)
    version, *results = map(float, re.findall(r"\d[\d.]*", re.search("(?m)^version.*", said)[0]))
    assert version >= last
    return results


@pytest.mark.slow
def test_asynchronous_sgd_is_as_good_as_one_process(tmp_path):
    accuracy, alone = train_with_kills(tmp_path, "async_sgd.py", 3, 450, "--steps")
    assert accuracy > max(90, alone - 4)


@pytest.mark.slow
def test_fedadam_is_as_good_as_one_process(tmp_path):
    creator = "--create", "--quorum=2"
    accuracy, alone = train_with_kills(tmp_path, "federated.py", 4, 40, "--rounds", creator)
    assert accuracy > max(90, alone - 5)  # the last ten rounds have only half of the clients


@pytest.mark.slow
def test_word_vectors_are_as_good_as_those_of_pytorchs_adagrad(tmp_path):
    pytest.importorskip("torch")
    loss, alone, first = train_with_kills(tmp_path, "word_vectors.py", 2, 400, "--steps")
    assert alone < first - 0.1
    assert first - loss > 0.9 * (first - alone)


@pytest.fixture
def environment(address, monkeypatch):
    monkeypatch.setenv("GRADFOLD_SERVER", address)
    monkeypatch.setenv("PATH", f"{harness.BUILD}/bin", prepend=":")


def test_the_first_training_loop(environment):
    program = pasted("docs/weights.md", "# train.py", "python")
    said = run_all(["-c", program, worker] for worker in "01")
    assert said == ["[1. 2. 3.]\n"] * 2


def test_the_programs_and_the_backup_of_the_guide(environment, tmp_path):
    [said] = run_all([["-c", pasted("docs/weights.md", "# held.py", "python")]])
    assert said == pasted("docs/weights.md", "version 2 [", "text")
    [said] = run_all([["-c", pasted("docs/tables.md", "# table.py", "python")]])
    assert said == pasted("docs/tables.md", "[[-0.5", "text")
    commands = pasted("docs/backups.md", "export --force held")
    said = subprocess.check_output(["bash", "-ec", commands], cwd=tmp_path, text=True)
    assert said == pasted("docs/backups.md", "held-again begins", "text")


def test_two_visits_make_a_weighted_version(environment):
    run_all([["-c", pasted("docs/federated.md", "# researcher.py", "python")]])
    [said] = run_all([["-c", pasted("docs/federated.md", "# visits.py", "python")]])
    assert said == pasted("docs/federated.md", "[2.]", "text")


def test_the_commands_of_the_guide_train(tmp_path):
    (tmp_path / "client").symlink_to(f"{EXAMPLES}/..")
    sgd = pasted("docs/weights.md", "async_sgd.py")
    federated = pasted("docs/federated.md", "federated.py")
    said = run_script(tmp_path, f"serve '*'\ndisown\n{sgd}\n{federated}\nwait")
    accuracies = re.findall(r"test accuracy ([\d.]+)%", said)
    assert len(accuracies) + said.count("has finished already") == 7, said  # a worker may be late
    assert min(map(float, accuracies)) > 90
