"""Compares the files in deploy/ with a running server."""

import importlib.util
import json
import os
import pathlib
import re
import shutil
import subprocess
import tempfile
import unittest

import pytest
import server
from server import Server
from test_tls import make_certificate

HERE = os.path.dirname(os.path.abspath(__file__))
TOP = os.path.dirname(os.path.dirname(HERE))
DEPLOY = os.path.join(TOP, "deploy")
EXPOSURE_MAX = 1.5


def text_of(*path):
    with open(os.path.join(DEPLOY, *path), encoding="utf-8") as file:
        return file.read()


def run(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


def metric_names(text):
    return set(re.findall(r"\b(?:gradfoldd|process)_\w+", text))


class Configuration(unittest.TestCase):
    """gradfoldd.conf has every variable of --help, with its default."""

    @classmethod
    def setUpClass(cls):
        cls.help = run(server.binary(), "--help").stdout
        cls.values = dict(
            re.findall(r"^#?(GRADFOLDD_\w+)=(.*)$", text_of("systemd/gradfoldd.conf"), re.M)
        )

    def defaults(self):
        """The default of each variable in --help, or None if it depends on the machine."""
        found = {}
        for part in re.split(r"^ +(?:-\w, )?--", self.help, flags=re.M)[1:]:
            variable = re.search(r"GRADFOLDD_\w+", part)
            default = re.search(r"\[default: (\S+)\]", part)
            if variable:
                found[variable[0]] = default and default[1]
        return found

    def test_every_variable_is_there_and_no_other(self):
        self.assertEqual(sorted(self.values), sorted(self.defaults()))
        self.assertGreater(len(self.values), 10)

    def test_the_defaults_are_true(self):
        for variable, default in self.defaults().items():
            if default:
                self.assertEqual(self.values[variable], default, variable)

    def test_each_variable_has_a_comment_above_it(self):
        for variable in self.values:
            self.assertRegex(
                text_of("systemd/gradfoldd.conf"), rf"(?m)^# .*\n#?{variable}=", variable
            )

    def test_the_server_takes_all_of_its_values_together(self):
        with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as state:
            certificate, key = make_certificate(folder, "server")
            here = {
                "GRADFOLDD_IDENTITY": os.path.join(folder, "identity"),
                "GRADFOLDD_TLS_CERT": certificate,
                "GRADFOLDD_TLS_KEY": key,
                "GRADFOLDD_TLS_CLIENT_CA": certificate,
                "GRADFOLDD_STATE_DIR": state,
                "GRADFOLDD_LISTEN": "127.0.0.1:0",
                "GRADFOLDD_ADMIN": "127.0.0.1:0",
                "GRADFOLDD_PORT_FILE": os.path.join(folder, "ports"),
                "GRADFOLDD_UNIX": os.path.join(folder, "socket"),
            }
            used = {k: here.get(k, v) for k, v in self.values.items()}
            with Server(environment=used) as running:
                self.assertIn("ok", running.http(f"/{used['GRADFOLDD_ADMIN_KEY']}/healthz"))

    def test_a_wrong_value_is_noticed(self):
        done = run(server.binary(), env={"GRADFOLDD_THREADS": "many"})
        self.assertEqual(done.returncode, 2)
        self.assertIn("GRADFOLDD_THREADS", done.stderr)


@unittest.skipUnless(shutil.which("systemd-analyze"), "systemd-analyze is not installed")
@pytest.mark.exhaustive
class Service(unittest.TestCase):
    def test_it_is_hardened(self):
        done = run(
            "systemd-analyze",
            "security",
            "--offline=true",
            "--no-pager",
            os.path.join(DEPLOY, "systemd/gradfoldd.service"),
        )
        exposure = re.search(r"Overall exposure level for \S+: ([\d.]+)", done.stdout)
        self.assertTrue(exposure, done.stdout + done.stderr)
        print(f"gradfoldd.service: exposure {exposure[1]} of 10")
        self.assertLessEqual(float(exposure[1]), EXPOSURE_MAX)

    def test_a_connection_has_its_descriptor(self):
        limit = re.search(r"^LimitNOFILE=(\d+)$", text_of("systemd/gradfoldd.service"), re.M)
        connections = re.search(
            r"GRADFOLDD_MAX_CONNECTIONS=(\d+)", text_of("systemd/gradfoldd.conf")
        )
        self.assertGreater(int(limit[1]), int(connections[1]) + 1000)


class Template(unittest.TestCase):
    """gradfoldd@.service. tests/deploy/packages starts it with systemd."""

    @staticmethod
    def settings(unit):
        return re.findall(r"^(\w+)=(.*)$", text_of("systemd", unit), re.M)

    def test_it_differs_from_the_plain_service_only_in_what_each_instance_has_for_itself(self):
        plain, template = map(self.settings, ("gradfoldd.service", "gradfoldd@.service"))
        own = {"Description", "EnvironmentFile", "RuntimeDirectory", "StateDirectory"}
        self.assertEqual(
            {name for name, _ in set(plain) ^ set(template)}, own | {"Environment", "MemoryMax"}
        )
        for name in own:
            self.assertIn("%i", dict(template)[name])

    def test_its_variables_start_a_server_that_wants_a_token_from_local_clients(self):
        variables = dict(
            pair.split("=")
            for name, value in self.settings("gradfoldd@.service")
            if name == "Environment"
            for pair in value.split()
        )
        self.assertIn("%i", variables["GRADFOLDD_UNIX"])
        with tempfile.TemporaryDirectory() as folder:
            variables.update(
                GRADFOLDD_UNIX=f"{folder}/socket",
                STATE_DIRECTORY=folder,
                GRADFOLDD_PORT_FILE=f"{folder}/ports",
            )
            tool, address = os.path.join(server.BIN[0], "gradfoldctl"), f"unix:{folder}/socket"
            with subprocess.Popen(
                [server.binary()], env=variables, stderr=subprocess.DEVNULL
            ) as process:
                try:
                    server.wait_until(lambda: os.path.exists(f"{folder}/ports"), "the server")
                    refused = run(tool, "jobs", "--server", address, env={})
                    served = run(
                        tool,
                        "jobs",
                        "--server",
                        address,
                        env={"GRADFOLD_TOKEN_FILE": f"{folder}/root.token"},
                    )
                finally:
                    process.terminate()
        self.assertIn("wants a token", refused.stderr)
        self.assertEqual(served.returncode, 0, served.stderr)


class Documentation(unittest.TestCase):
    def test_every_metric_in_the_guide_exists(self):
        with tempfile.TemporaryDirectory() as state, Server("--state-dir", state) as running:
            served = set(re.findall(r"^# TYPE (\w+) ", running.http("/metrics"), re.M))
        told = metric_names(text_of("../docs/monitoring.md"))
        self.assertGreater(len(told), 4)
        self.assertEqual(sorted(told - served), [])

    def test_the_guides_tell_of_every_package_and_option(self):
        readme = text_of("../docs/deploy.md") + text_of("../docs/security.md")
        packages = re.findall(
            r"^ *gradfold_package\(\w+ ([\w-]+)", text_of("packaging/package.cmake"), re.M
        )
        self.assertGreater(len(packages), 3)
        for package in packages:
            self.assertIn(f"`{package}`", readme)
        tool = os.path.join(server.BIN[0], "gradfoldctl")
        helps = run(server.binary(), "--help").stdout + run(tool, "help", "token").stdout
        known = re.findall(r"^ +(?:-\w, )?(--[\w-]+)", helps, re.M)
        of_other_programs = {
            "--shm-size",
            "--user",
            "--nodes",
            "--gpus-per-node",
            "--cpus-per-gpu",
            "--cpus-per-task",
            "--exclusive",
            "--checkpoint-dir",
        }
        for option in set(re.findall(r"`(--[a-z-]+)`", readme)) - of_other_programs:
            self.assertIn(option, known)


@unittest.skipUnless(importlib.util.find_spec("yaml"), "PyYAML is not installed")
@pytest.mark.exhaustive
class Containers(unittest.TestCase):
    """Checks torchrun/compose.yaml without running it. test_docker.py runs the containers."""

    @classmethod
    def setUpClass(cls):
        import yaml

        cls.services = yaml.safe_load(text_of("torchrun/compose.yaml"))["services"]
        cls.yaml = yaml

    def test_every_file_that_is_mounted_is_there(self):
        volumes = self.yaml.safe_load(text_of("torchrun/compose.yaml"))["volumes"]
        mounts = [
            m
            for s in self.services.values()
            for m in s.get("volumes", [])
            if m.split(":")[0] not in volumes
        ]
        self.assertGreater(len(mounts), 4)
        for mount in mounts:
            self.assertTrue(
                os.path.isfile(os.path.join(DEPLOY, "torchrun", mount.split(":")[0])), mount
            )

    def test_nothing_is_open_to_other_machines(self):
        for name, service in self.services.items():
            for port in service.get("ports", []):
                self.assertTrue(port.startswith("127.0.0.1:"), f"{name}: {port}")

    def test_grafana_accepts_no_password(self):
        """Every user of the machine could log in with the first password of its administrator."""
        variables = self.services["grafana"]["environment"]
        self.assertEqual(variables.get("GF_AUTH_BASIC_ENABLED"), "false")
        self.assertEqual(variables.get("GF_AUTH_DISABLE_LOGIN_FORM"), "true")

    def test_workers_reach_only_the_server_and_prometheus_gets_a_narrow_token(self):
        def having(key, start):
            return {
                name
                for name, service in self.services.items()
                if any(entry.startswith(start) for entry in service.get(key, []))
            }

        self.assertEqual(having("networks", "workers"), {"gradfoldd", "worker0", "worker1"})
        for worker in ("worker0", "worker1"):
            self.assertEqual(self.services[worker]["networks"], ["workers"])
        self.assertEqual(having("volumes", "worker-token:"), {"tokens", "worker0", "worker1"})
        self.assertEqual(having("volumes", "secrets:"), {"gradfoldd", "tokens"})
        self.assertEqual(having("volumes", "tokens:"), {"tokens", "prometheus"})
        self.assertIn("--role metrics --for 1h", self.services["tokens"]["command"][0])
        [scrape] = self.yaml.safe_load(text_of("monitoring/prometheus.yml"))["scrape_configs"]
        self.assertEqual(
            (scrape["scheme"], set(scrape["tls_config"])), ("https", {"ca_file", "server_name"})
        )

    def test_the_dashboard_asks_the_datasource_that_is_provisioned(self):
        sources = self.yaml.safe_load(text_of("monitoring/grafana/datasource.yaml"))
        uid = sources["datasources"][0]["uid"]
        dashboard = json.loads(text_of("monitoring/grafana", "dashboard.json"))
        asked = set(re.findall(r'"type": "prometheus",\s*"uid": "([^"]*)"', json.dumps(dashboard)))
        self.assertEqual(asked, {uid})
        ids = [panel["id"] for panel in dashboard["panels"]]
        self.assertEqual(len(ids), len(set(ids)))

    def test_the_rules_that_prometheus_loads_are_mounted_beside_its_configuration(self):
        targets = [m.split(":")[1] for m in self.services["prometheus"]["volumes"]]
        for rules in self.yaml.safe_load(text_of("monitoring/prometheus.yml"))["rule_files"]:
            self.assertIn(f"/etc/prometheus/{rules}", targets)


@unittest.skipUnless(importlib.util.find_spec("yaml"), "PyYAML is not installed")
@pytest.mark.exhaustive
class Kubernetes(unittest.TestCase):
    """Checks single files. tests/deploy/kubernetes gives all of them to a Kubernetes API server."""

    def objects(self, name):
        import yaml

        return list(yaml.safe_load_all(text_of("kubernetes", name)))

    def test_servers_have_the_variables_and_ports_of_the_image(self):
        servers, service = self.objects("servers.yaml")[:2]
        container = servers["spec"]["template"]["spec"]["containers"][0]
        ports = sorted(port["containerPort"] for port in container["ports"])
        self.assertEqual(ports, sorted(port["port"] for port in service["spec"]["ports"]))
        self.assertIn(f"EXPOSE {ports[0]} {ports[1]}", text_of("Dockerfile"))
        for name in (variable["name"] for variable in container["env"]):
            if name.startswith("GRADFOLDD_"):
                self.assertIn(f"{name}=", text_of("systemd/gradfoldd.conf"))
            else:  # of the tool
                told = run(os.path.join(server.BIN[0], "gradfoldctl"), "help", "status").stdout
                self.assertRegex(told + text_of("../docs/reference/commands.md"), rf"\b{name}\b")

    def test_clients_of_a_proxy_in_the_pod_need_a_token(self):
        """The proxy of a service mesh connects from a loopback address."""
        [container] = self.objects("servers.yaml")[0]["spec"]["template"]["spec"]["containers"]
        self.assertIn({"name": "GRADFOLDD_LOCAL", "value": "token"}, container["env"])

    def test_workers_meet_at_the_first_pod_and_have_a_lasting_volume(self):
        job, service, _, claim = self.objects("training.yaml")
        pod = job["spec"]["template"]["spec"]
        [container], [volume, _] = pod["containers"], pod["volumes"]
        options = dict(word.split("=") for word in container["command"] if "=" in word)
        self.assertEqual(int(options["--nnodes"]), job["spec"]["completions"])
        first_pod = f"{job['metadata']['name']}-0.{pod['subdomain']}"
        self.assertEqual(options["--master-addr"], first_pod)
        self.assertEqual(pod["subdomain"], service["metadata"]["name"])
        mount = {"name": volume["name"], "mountPath": os.path.dirname(options["--checkpoint"])}
        self.assertIn(mount, container["volumeMounts"])
        self.assertEqual(volume["persistentVolumeClaim"]["claimName"], claim["metadata"]["name"])

    def test_prometheus_checks_the_server_and_has_a_narrow_token(self):
        monitor, _, renewal = self.objects("monitor.yaml")[:3]
        [endpoint] = monitor["spec"]["endpoints"]
        self.assertEqual(
            (endpoint["scheme"], set(endpoint["tlsConfig"])), ("https", {"ca", "serverName"})
        )
        self.assertIn("--role metrics --for 1h", json.dumps(renewal))

    def test_the_network_policy_covers_the_servers(self):
        servers, *_, policy = self.objects("servers.yaml")
        self.assertEqual(policy["kind"], "NetworkPolicy")
        self.assertEqual(policy["spec"]["podSelector"], servers["spec"]["selector"])
        self.assertTrue(all(rule["from"] and rule["ports"] for rule in policy["spec"]["ingress"]))

    def test_only_the_workers_reach_each_other(self):
        job, _, policy, _ = self.objects("training.yaml")
        workers = {"matchLabels": {"job-name": job["metadata"]["name"]}}
        self.assertEqual(policy["spec"]["podSelector"], workers)
        self.assertEqual(policy["spec"]["ingress"], [{"from": [{"podSelector": workers}]}])

    @unittest.skipUnless(shutil.which("kubectl"), "kubectl is not installed")
    def test_one_number_gives_the_pods_of_a_pool_and_their_list(self):
        import yaml

        for count in (1, 4, 12):
            with tempfile.TemporaryDirectory() as folder:
                top = pathlib.Path(
                    shutil.copytree(os.path.join(DEPLOY, "kubernetes"), folder + "/k")
                )
                (top / "secrets").mkdir(exist_ok=True)
                for name in re.findall(r"secrets/[\w.]+", (top / "kustomization.yaml").read_text()):
                    (top / name).touch()
                for name, old, new in (
                    ("kustomization.yaml", "# components:", "components:"),
                    ("pool/kustomization.yaml", "count: 4", f"count: {count}"),
                ):
                    (top / name).write_text((top / name).read_text().replace(old, new))
                built = yaml.safe_load_all(run("kubectl", "kustomize", top).stdout)
            objects = {(one["kind"], one["metadata"]["name"]): one for one in built}
            spec = objects["StatefulSet", "gradfold"]["spec"]
            first = spec["ordinals"]["start"]
            pods = [f"gradfold-{first + i}.{spec['serviceName']}:7433" for i in range(count)]
            servers = objects["ConfigMap", "gradfold-workers"]["data"]["GRADFOLD_SERVER"]
            self.assertEqual(spec["replicas"], count)
            backup = objects["CronJob", "gradfold-backup"]["spec"]["jobTemplate"]["spec"]
            images = [one["template"]["spec"]["containers"][0]["image"] for one in (backup, spec)]
            self.assertEqual(*images)
            self.assertEqual(run("bash", "-c", f"echo {servers}").stdout.split(), pods)

    def test_the_image_has_the_version_of_the_server(self):
        image = self.objects("kustomization.yaml")[0]["images"][0]
        self.assertEqual(f"gradfoldd {image['newTag']}\n", run(server.binary(), "--version").stdout)

    @unittest.skipUnless(shutil.which("npm"), "npm is not installed")
    def test_the_monitor_has_the_schema_of_the_prometheus_operator(self):
        with tempfile.TemporaryDirectory(prefix="gradfold-") as folder:
            script = shutil.copy(os.path.join(HERE, "monitor_schema.mjs"), folder)
            installed = run(
                "npm", "install", "--prefix", folder, "@kubernetes-models/prometheus-operator"
            )
            if installed.returncode != 0:
                self.skipTest(f"npm cannot install the schema: {installed.stderr[-300:]}")
            checked = run("node", script, input=json.dumps(self.objects("monitor.yaml")[0]))
            self.assertEqual((checked.returncode, checked.stdout), (0, ""), checked.stderr)


@pytest.mark.parametrize("folder, is_requeued", [("s3://bucket/jobs", True), (".", False)])
def test_a_long_slurm_job_needs_a_new_file_only_in_a_directory(tmp_path, folder, is_requeued):
    """Functions replace Slurm, where this would take ten minutes. Each worker leaves at once."""
    script = f"""
        srun() {{ return 143; }}
        scontrol() {{ echo "$1"; }}
        SECONDS=601 SLURM_JOB_ID=1 GRADFOLD_SERVER= GRADFOLD_CHECKPOINT_DIR={folder}
        source "{DEPLOY}/slurm/elastic.sbatch" python train.py"""
    done = run("bash", "-c", script, cwd=tmp_path)
    assert ("requeue" in done.stdout) == is_requeued, done.stderr
    assert ("has written no checkpoint" in done.stderr) != is_requeued


@pytest.mark.parametrize("variable, expected", [("PER_TASK=64", ["64"]), ("PER_GPU=8", [])])
def test_a_slurm_step_asks_for_cpus_only_if_its_job_has(tmp_path, variable, expected):
    """By srun(1), a step without --cpus-per-task and --exact gets all CPUs of the job's node."""
    script = f"""
        srun() {{ echo "$@"; return 100; }}
        scontrol() {{ echo node; }}
        SLURM_JOB_ID=1 SLURM_CPUS_{variable}
        source "{DEPLOY}/slurm/elastic.sbatch" python train.py"""
    done = run("bash", "-c", script, cwd=tmp_path)
    assert done.returncode == 0 and "--exact" not in done.stdout, done.stderr
    assert re.findall(r"--cpus-per-task[= ](\d+)", done.stdout) == expected


@pytest.mark.parametrize("number, said", [(3, "/var/lib/gradfold/3"), (4, "'docker compose down'")])
def test_a_server_of_the_compose_pool_finds_its_directory_or_names_the_remedy(number, said):
    script = re.search(r"- \|\n(.*?)\n    volumes:", text_of("pool", "compose.yaml"), re.S)[1]
    script = script.replace("${SERVERS}", "3").replace("${COMPOSE_PROJECT_NAME}", "pool")
    without_server_2 = f"""
        hostname() {{ echo 10.0.0.{number}; }}
        getent() {{ [[ $2 != *-2. ]] && echo "10.0.0.${{2//[^0-9]/}} $2"; }}
        exec() {{ echo "$@"; exit; }}
    """
    done = run("bash", "-ec", without_server_2 + script.replace("$$", "$"))
    assert said in done.stdout + done.stderr
