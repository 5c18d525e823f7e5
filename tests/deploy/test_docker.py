"""Runs the Docker recipes and the installations of the documentation, as pasted, on real engines.

1. The outer engine is that of the machine. If none answers, tests/deploy/engine starts one.
2. Each host of a recipe is a privileged container of the outer engine, with an engine of its own.
   So the names and ports of a recipe meet nothing of the user, and a test can restart a host.
3. One host builds the images. The other hosts start with its images and its build cache, in a
   network without a way out. So they cannot pull an image, nor build from a changed clone.
"""

import contextlib
import json
import os
import re
import secrets
import shlex
import shutil
import subprocess

import pytest
from pages import TOP, pasted
from server import wait_until

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(3600)]

BASE_IMAGE = "debian:trixie-slim"
PYTHON_IMAGE = "python:3.14-slim-trixie"
COMPOSE = "docker compose -f deploy/torchrun/compose.yaml"
STEPS = 3000  # in place of the 10000 of the recipes
WAIT_TIMEOUT_SECONDS = 600
SERVER_MB_MAX = 20  # that the server and the tool may add to Debian's image

# Hard links copy the layers, which have several GB. The build cache is valid for one engine-id.
COPY_IMAGES = """mkdir /hosts/$1 && cd /hosts/builder
cp -al overlay2 /hosts/$1 && cp -a image buildkit engine-id /hosts/$1"""

# One batch has more than the 64 MB that /dev/shm has by default.
LOAD_AND_SAVE = """import torch
[batch] = torch.utils.data.DataLoader([torch.ones(20_000_000)], num_workers=1, timeout=120)
torch.save(batch.sum(), "/results/sum.pt")
torch.save(batch.sum(), "sum.pt")"""

PUSH = """import gradfold, numpy, sys
worker, ones = int(sys.argv[1]), {"weight": numpy.ones(2, "float32")}
with gradfold.connect() as client:
    job = client.create_job("digits-1", ones, world_size=2)
    client.push(job, round=0, worker=worker, sequence=0, tensors=ones, final=True)
    if worker == 1:
        print(client.pull(job, round=0, timeout=60)["weight"])"""

# The user answers apt's questions with yes. The clone comes on standard input.
NEW_MACHINE = """mkdir /clone && tar -C /clone -x
echo 'APT::Get::Assume-Yes "true";' >/etc/apt/apt.conf.d/yes
apt-get -qq update && apt-get -qq install --no-install-recommends $1
useradd --create-home ann && chown -R ann /clone && cd /clone
test ! -d /etc/sudoers.d || echo 'ann ALL=NOPASSWD: ALL' >/etc/sudoers.d/ann
runuser -u ann -- env PATH=/usr/local/bin:/usr/bin bash -ec "$2"
"""
AWAIT_SERVER = "for try in {1..60}; do gradfoldctl ping && break; done"


def run(*command):
    """Returns the output of a command that must succeed."""
    done = subprocess.run(
        command,
        cwd=TOP,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        stdin=subprocess.DEVNULL,
    )
    if done.returncode != 0:
        pytest.fail(f"{command}: status {done.returncode}\n{done.stdout[-6000:]}")
    return done.stdout


def succeeds(*command):
    return subprocess.run(command, cwd=TOP, capture_output=True).returncode == 0


def until(condition, what):
    return wait_until(condition, what, WAIT_TIMEOUT_SECONDS, pause=0.5)


class Engine:
    """The outer engine. The names of all that the tests make there begin with `name`."""

    def __init__(self, *client):
        self.client = client
        self.name = f"gradfold-test-{secrets.token_hex(4)}"
        self.volume = os.environ.get("GRADFOLD_TEST_DOCKER_CACHE", self.name)

    def docker(self, *arguments):
        return run(*self.client, *arguments).strip()

    def in_volume(self, script, argument):
        mount = f"--volume={self.volume}:/hosts"
        self.docker("run", "--rm", mount, BASE_IMAGE, "sh", "-ec", script, "sh", argument)

    @contextlib.contextmanager
    def host(self, hostname, *options):
        host = Host(self, f"{self.name}-{hostname}")
        try:
            self.docker(
                *("run", "--detach", "--init", "--privileged", "--tmpfs=/run:exec", *options),
                *(f"--name={host.name}", f"--hostname={hostname}"),
                *(f"--volume={self.volume}:/hosts", self.name),
            )
            host.wait_for("docker version")
            yield host
        finally:
            succeeds(*self.client, "stop", host.name)
            succeeds(*self.client, "rm", host.name)


class Host:
    def __init__(self, engine, name):
        self.engine, self.name = engine, name

    def sh(self, script):
        limit = ("timeout", str(4 * WAIT_TIMEOUT_SECONDS))
        return self.engine.docker("exec", self.name, *limit, "bash", "-ec", script)

    def wait_for(self, condition):
        command = (*self.engine.client, "exec", self.name, "bash", "-c", condition)
        until(lambda: succeeds(*command), condition)

    def restart(self):
        self.engine.docker("restart", "--time=60", self.name)
        self.wait_for("docker version")

    @property
    def address(self):
        return self.sh("hostname -i")

    def print_logs(self):
        """pytest shows them if the test has failed."""
        print(self.sh("docker ps -a; docker ps -aq | xargs -rn1 docker logs --tail 40"))


@pytest.fixture(scope="module")
def engine():
    if shutil.which("docker") and all(
        succeeds("docker", "image", "inspect", image) or succeeds("docker", "pull", image)
        for image in (BASE_IMAGE, PYTHON_IMAGE)
    ):
        yield Engine("docker")
        return
    if os.geteuid() != 0 or not (shutil.which("mmdebstrap") and shutil.which("slirp4netns")):
        pytest.skip("needs a Docker engine, or root and `deploy/install-deps --deploy-test`")
    script = ("tests/deploy/engine", "build/engine")
    try:
        run(*script, "start")
        yield Engine(*script, "docker")
    finally:
        run(*script, "stop")


@pytest.fixture(scope="module")
def images(engine):
    with contextlib.ExitStack() as cleanup:
        engine.docker("build", "-f", "tests/deploy/host.Dockerfile", "-t", engine.name, ".")
        cleanup.callback(engine.docker, "rmi", engine.name)
        if engine.volume == engine.name:
            cleanup.callback(engine.docker, "volume", "rm", "--force", engine.volume)
        engine.docker("network", "create", "--internal", engine.name)
        cleanup.callback(engine.docker, "network", "rm", engine.name)
        with engine.host("builder") as builder:
            docker = shlex.join(engine.client)
            save = f"{docker} save {BASE_IMAGE} {PYTHON_IMAGE}"
            run("bash", "-c", f"{save} | {docker} exec -i {builder.name} docker load")
            builder.sh(f"{COMPOSE} build && docker compose -f deploy/compose.yaml build")
            builder.sh("SERVERS=1 docker compose -f deploy/pool/compose.yaml build")
            builder.sh("docker build -f deploy/Dockerfile --target c-dev -t gradfold-c-dev .")
            builder.sh("docker build -f deploy/Dockerfile --target worker -t gradfold-worker .")
            builder.sh("docker image prune --force")
        yield


@pytest.fixture
def new_host(engine, images):
    with contextlib.ExitStack() as cleanup:

        def start():
            hostname = f"host-{secrets.token_hex(2)}"
            cleanup.callback(engine.in_volume, "rm -rf /hosts/$1", hostname)
            engine.in_volume(COPY_IMAGES, hostname)
            host = cleanup.enter_context(engine.host(hostname, f"--network={engine.name}"))
            cleanup.callback(host.print_logs)
            return host

        yield start


def weights_in(log):
    return re.findall(r"\bweights ([0-9a-f]{16})$", log, re.M)


def dashboard_jobs(host, log, address):
    """Returns the names of the jobs on the dashboard whose key is last in the log."""
    key = re.findall(r"http://\S+/([0-9a-f]{32})/", log)[-1]
    assert "<html" in host.sh(f"curl -sSf --compressed http://{address}/{key}/")
    answer = host.sh(f"curl -sSf http://{address}/{key}/v1/jobs")
    return [job["name"] for job in json.loads(answer)["jobs"]]


def start_training(hosts, node):
    recipe = pasted("docs/deploy.md", "--name training").replace("10000", str(STEPS))
    hosts[node].sh(f"NODE={node} FIRST={hosts[0].address}\n{recipe}")


def wait_for_step(hosts, step):
    line = f"step {step}:"
    until(lambda: any(line in host.sh("docker logs training") for host in hosts), line)


def finish_training(host):
    """Returns the log."""
    host.wait_for("docker ps -a --filter status=exited | grep training")
    assert host.sh("docker wait training") == "0"
    return host.sh("docker logs training")


def test_the_server_of_the_guide_accepts_its_token(new_host):
    host = new_host()
    recipe = pasted("docs/deploy.md", "--name gradfoldd").replace("digits-1", "'*'")
    [line] = re.findall(r"^export GRADFOLD_TOKEN=.*", host.sh(recipe), re.M)
    program = shlex.quote(pasted("README.md", "ten-lines", "python"))
    run_python = "docker run --rm --network host -e GRADFOLD_TOKEN --entrypoint python"
    assert host.sh(f"{line}\n{run_python} gradfold-worker -c {program}") == "[1. 1. 1.]"
    in_c = pasted("docs/deploy.md", "gradfold-c-dev sh -c")
    assert weights_in(host.sh(f"{line} GRADFOLD_SERVER={host.address}:7433\n{in_c}"))
    assert "c-digits" in host.sh("docker exec gradfoldd gradfoldctl status")
    status = "docker run --rm -e GRADFOLD_SERVER -e GRADFOLD_TOKEN --entrypoint gradfoldctl"
    variables = f"{line} GRADFOLD_SERVER={host.address}:7433"
    assert "c-digits" in host.sh(f"{variables}\n{status} gradfoldd status")


def test_the_server_for_tests_accepts_its_token_on_a_free_port(new_host):
    host = new_host()
    start = pasted("docs/testing.md", "--name test-server")
    stop = pasted("docs/testing.md", "docker stop test-server")
    push = (
        "docker run --rm --network host -e GRADFOLD_SERVER -e GRADFOLD_TOKEN --entrypoint python "
        f"gradfold-worker -c {shlex.quote(PUSH)}"
    )
    assert "[2. 2.]" in host.sh(f"{start}{push} 0\n{push} 1\n{stop}")


def test_the_server_keeps_a_push_through_a_restart_of_its_host_and_a_new_container(new_host):
    server, client = new_host(), new_host()
    recipe = pasted("docs/deploy.md", "--name gradfoldd")
    logged = server.sh(recipe)
    [token] = re.findall(r"^export GRADFOLD_TOKEN=(\S+)", logged, re.M)

    def push(worker):
        return client.sh(
            f"docker run --rm --network host -e GRADFOLD_SERVER={server.address}:7433 "
            f"-e GRADFOLD_TOKEN={token} --entrypoint python gradfold-worker "
            f"-c {shlex.quote(PUSH)} {worker}"
        )

    push(0)
    server.restart()
    server.wait_for("docker ps | grep -F '(healthy)'")
    assert dashboard_jobs(server, logged, "127.0.0.1:7434") == ["digits-1"]
    assert "digits-1" in server.sh("docker exec gradfoldd gradfoldctl status")
    assert "and the machine" in server.sh("docker exec gradfoldd gradfoldctl ping")
    server.sh(f"docker rm --force gradfoldd\n{recipe}")
    assert push(1) == "[2. 2.]"

    assert server.sh("docker exec gradfoldd id -u") == "743"
    assert server.sh("docker stop gradfoldd >/dev/null; docker wait gradfoldd") == "0"
    sizes = server.sh(f"docker image inspect -f '{{{{.Size}}}}' gradfoldd {BASE_IMAGE}").split()
    assert int(sizes[0]) - int(sizes[1]) <= SERVER_MB_MAX * 1e6


def test_compose_with_workers_in_c_fails_for_an_error_but_not_for_a_killed_worker(new_host):
    host = new_host()
    up = pasted("docs/deploy.md", "--scale worker=5")
    host.sh(f"(set +e; {up} echo $? >/tmp/status) >/tmp/log 2>&1 &")
    host.wait_for("grep 'step 20:' /tmp/log || test -e /tmp/status")
    host.sh(pasted("docs/deploy.md", "docker kill"))
    host.wait_for("test -s /tmp/status")
    log = host.sh("cat /tmp/log")
    assert host.sh("cat /tmp/status") == "0", log

    host.sh(pasted("docs/deploy.md", "export --force c-digits"))
    host.sh("grep -q '\"weights\":' c-digits.safetensors")

    compose = "docker compose -f deploy/compose.yaml"
    alone = host.sh(f"{compose} down --volumes && {compose} run --rm worker /digits.csv")
    assert weights_in(log) == 5 * weights_in(alone) != []

    host.sh("sed s,/digits.csv,/missing.csv, deploy/compose.yaml >deploy/broken.yaml")
    broken = up.replace("deploy/compose.yaml", "deploy/broken.yaml").replace("--build", "")
    assert "status 2" in host.sh(f"set +e; {broken} echo status $?")


def test_compose_with_workers_in_c_keeps_the_training_when_servers_lose_their_volumes(new_host):
    host = new_host()
    compose = "docker compose -f deploy/compose.yaml"
    undisturbed = host.sh(f"{compose} run --rm worker /digits.csv && {compose} down --volumes")

    # Slower micro-batches leave time for three losses.
    host.sh("""sed -i 's/"100"]/"500"]/' deploy/compose.yaml""")
    up = pasted("docs/deploy.md", "--scale worker=5").replace("--build", "")
    host.sh(f"(set +e; {up} echo $? >/tmp/status) >/tmp/log 2>&1 &")
    host.wait_for("grep 'step 20:' /tmp/log || test -e /tmp/status")
    lose_server = pasted("docs/deploy.md", "gradfold-c-server-1")
    for server in host.sh(f"{compose} ps --quiet server").split():  # any may be the coordinator
        host.sh(lose_server.replace("gradfold-c-server-1", server))
    assert weights_in(host.sh("cat /tmp/log")) == [], "the training has ended before the last loss"

    host.wait_for("test -s /tmp/status")
    log = host.sh("cat /tmp/log")
    assert host.sh("cat /tmp/status") == "0", log
    assert weights_in(log) == 6 * weights_in(undisturbed) != [], log
    # A training that begins again has the same hash.
    assert "step 0:" not in log.partition("step 20:")[2], log


def test_compose_with_workers_in_c_resumes_after_the_loss_of_all_containers(new_host):
    host = new_host()
    compose = "docker compose -f deploy/compose.yaml"
    undisturbed = host.sh(f"{compose} run --rm worker /digits.csv && {compose} down --volumes")

    host.sh(f"{compose} up --detach --scale worker=3 worker")
    host.wait_for(f"{compose} logs worker | grep 'step 0:'")
    host.sh(pasted("docs/deploy.md", "docker kill"))
    host.wait_for(f"{compose} logs worker | grep 'step 20:'")
    host.sh(pasted("docs/deploy.md", "docker compose stop"))
    volumes = host.sh("docker volume ls --quiet").split()
    assert volumes == [f"gradfold-c_{name}" for name in ("checkpoints", "identity", "token")]

    log = host.sh(pasted("docs/deploy.md", "--scale worker=5").replace("--build", ""))
    assert weights_in(log) == 6 * weights_in(undisturbed) != [], log
    assert "of 3 servers" in log and "step 40:" in log and "step 20:" not in log, log


def test_a_spread_job_runs_on_the_pool_and_outlives_its_containers(new_host):
    host = new_host()
    compose = "SERVERS=3 docker compose -f deploy/pool/compose.yaml"
    program = shlex.quote(pasted("docs/spread.md", "# spread.py", "python"))
    start = pasted("docs/spread.md", "--wait server").replace("docker compose build\n", "")
    train = pasted("docs/spread.md", "spread.py 0 &")
    log = host.sh(f"echo {program} >spread.py\n{start}{train}")
    assert log.count("mean weight 3.000") == 2 and "wide: is spread over 3 servers" in log, log

    inside = "gradfoldctl export -q -f wide sums && cksum sums"
    export = f"{compose} run --rm -T worker sh -c '{inside}'"
    before = host.sh(f"{export} 2>/dev/null")
    host.sh(f"{compose} down\nexport BACKUP_EVERY=1s\n{start}")
    assert host.sh(f"{export} 2>/dev/null") == before != ""
    assert host.sh(f"{compose} exec server ls /var/lib/gradfold").split() == ["1", "2", "3"]
    host.wait_for(f"{compose} exec backup test -e wide.safetensors")
    backup = host.sh(f"{compose} exec backup cksum wide.safetensors")
    assert backup.split()[:2] == before.split()[:2]


def test_a_program_of_the_user_trains_in_containers_and_its_model_is_exported(new_host):
    host = new_host()
    compose = shlex.quote(pasted("docs/deploy.md", "dockerfile_inline", "yaml"))
    edits = """s/c-digits/net/; s/argc < 2 || //; s,argv\\[1\\],"/src/digits.csv","""
    log = host.sh(
        f"""mkdir -p /mine/src && cd /mine && cp -a /gradfold . && echo {compose} >compose.yaml
        cp gradfold/client/examples/digits.h gradfold/tests/support/data/digits.csv src
        sed '{edits}' gradfold/client/examples/worker.c >src/net.c
        {pasted("docs/deploy.md", "--scale net=3")}
        grep -q '"weights":' net.safetensors"""
    )
    assert weights_in(log) == 3 * weights_in(log)[:1] != [], log


def test_a_training_on_two_hosts_survives_a_killed_container_and_a_restarted_host(new_host):
    first, second = hosts = new_host(), new_host()
    start_training(hosts, 0)
    compiles = "\nassert torch.compile(lambda x: x * 2 + 1)(torch.ones(8)).sum() == 24"
    first.sh(f"docker exec training python -c {shlex.quote(LOAD_AND_SAVE + compiles)}")
    first.sh("docker cp training:/results /tmp && test -s /tmp/results/sum.pt")
    start_training(hosts, 1)

    wait_for_step(hosts, 100)
    first.sh("kill -9 $(docker inspect -f '{{.State.Pid}}' training)")
    wait_for_step(hosts, 700)
    second.restart()
    logs = "\n".join(finish_training(host) for host in hosts)
    assert logs.count("rank 0 resumes") >= 2 and logs.count("step 0:") == 1

    for node, host in enumerate(hosts):
        host.sh("docker rm training && docker volume rm checkpoints")
        start_training(hosts, node)
    undisturbed = "\n".join(finish_training(host) for host in hosts)
    assert weights_in(logs) == weights_in(undisturbed) == 2 * weights_in(logs)[:1] != []


def test_compose_resumes_after_a_killed_worker_with_the_undisturbed_weights(new_host):
    host = new_host()
    up = pasted("docs/deploy.md", "up --build worker0")
    host.sh(f"export STEPS={STEPS}; (set +e; {up} touch /tmp/done) >/tmp/log 2>&1 &")
    host.wait_for("grep 'step 100:' /tmp/log || test -e /tmp/done")
    host.sh("cat /tmp/log; test ! -e /tmp/done")
    kill = pasted("docs/deploy.md", "kill -9 -1")
    host.sh(f"{{ {kill} }} || true")
    host.wait_for("test -e /tmp/done")
    log = host.sh(f"{COMPOSE} logs")
    assert "rank 0 resumes" in log and log.count("step 0:") == 1
    program = shlex.quote(LOAD_AND_SAVE)
    host.sh(f"{COMPOSE} run --rm --no-deps --entrypoint python worker0 -c {program}")

    host.sh(f"{COMPOSE} down --volumes && docker rmi gradfoldd gradfold-worker{{0,1}}")
    undisturbed = host.sh(f"STEPS={STEPS} {COMPOSE} up worker0 worker1")
    assert "Pulling" not in undisturbed
    assert weights_in(log) == weights_in(undisturbed) == 2 * weights_in(log)[:1] != []

    host.restart()
    host.wait_for("test $(docker ps | grep -cE 'healthy\\).*gradfold-(gradfoldd|tokens)') = 2")


def test_the_variant_for_gpus_asks_the_engine_for_one(new_host):
    logged = new_host().sh(f"! {COMPOSE} -f deploy/torchrun/compose.gpu.yaml up --no-deps worker0")
    assert 'could not select device driver "nvidia"' in logged


# -- Installations, by an ordinary user of a new Debian system -------------------------------------


def on_new_machine(engine, script, image=BASE_IMAGE, packages="sudo"):
    container = [*engine.client, "run", "--rm", "--init", "--interactive", image]
    command = shlex.join([*container, "bash", "-ec", NEW_MACHINE, "bash", packages, script])
    return run("bash", "-c", f"git ls-files -z | tar --null -T - -c | {command}")


def push_and_pull():
    program = shlex.quote(pasted("README.md", "ten-lines", "python"))
    start_server = pasted("README.md", "gradfoldd &")
    return f"gradfold --version\n{start_server}{AWAIT_SERVER}\npython3 -c {program}"


def test_the_tests_of_the_quick_start_pass(engine):
    """The container has a newer Debian than CI, and no right to make namespaces."""
    assert on_new_machine(engine, "tests/run", PYTHON_IMAGE).endswith(" 0 failed\n")


def test_the_installation_with_pip(engine):
    install = pasted("README.md", "pip install .")
    assert install == pasted("docs/install.md", "pip install .")
    assert "[1. 1. 1.]" in on_new_machine(engine, install + push_and_pull(), PYTHON_IMAGE)


def test_the_installation_without_root(engine):
    install = pasted("docs/install.md", "deploy/packaging/wheels --install")
    script = f"python3 -m venv ~/env\n. ~/env/bin/activate\n{install}{push_and_pull()}"
    assert "[1. 1. 1.]" in on_new_machine(engine, script, PYTHON_IMAGE, packages="")


def test_the_installation_from_source_builds_a_worker_in_c(engine):
    install = pasted("docs/install.md", "cmake --install").rstrip()  # ends with the server
    train = pasted("docs/elastic.md", "cc -o worker")
    assert "test accuracy" in on_new_machine(engine, f"{install} &\n{AWAIT_SERVER}\n{train}")


def test_the_installation_of_debian_packages(engine):
    """The container has no systemd. tests/deploy/packages tests the service."""
    install = pasted("docs/deploy.md", "cmake --preset deb")
    on_new_machine(engine, f"{install}/usr/bin/gradfoldd &\n{AWAIT_SERVER}\ngradfoldctl status")
