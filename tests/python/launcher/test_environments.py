"""Which packages and files `--hosts` sends. The host is this machine, with another cache."""

import base64
import http.server
import json
import logging
import os
import shutil
import subprocess
import sys
import sysconfig
import threading
from pathlib import Path

import pytest
from ssh_hosts import write_wheel

from gradfold._hosts import environment, indexes, packages, project, record
from gradfold._hosts.setup import Setup
from gradfold._hosts.ssh import HostError

PYTHON = Path(sys.executable).resolve()
UV = shutil.which("uv", path=f"{sysconfig.get_path('scripts')}:{os.environ['PATH']}")


def write(folder, files):
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)


class Laptop:
    """Has an environment, a project, and an index that only its host knows."""

    def __init__(self, folder):
        self.folder, self.work, self.index = folder, folder / "work", folder / "index"
        self.site = folder / "venv/lib/python/site-packages"
        for path in (self.work, self.index, self.site):
            path.mkdir(parents=True)

    def has(self, name, files, installer="pip", tag="py3-none-any", origin=None, version="1.0"):
        info = f"{name}-{version}.dist-info"
        files = files | {
            f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
            f"{info}/WHEEL": f"Tag: {tag}\n",
            f"{info}/INSTALLER": installer,
            **({f"{info}/direct_url.json": json.dumps(origin)} if origin else {}),
        }
        write(self.site, files | {f"{info}/RECORD": "".join(f"{path},,\n" for path in files)})

    def has_editable(self, name, source, files):
        self.has(name, files, origin={"url": f"file://{source}", "dir_info": {"editable": True}})

    def describe(self):
        return environment.describe(self.work, None, record.wheels_directory())

    def install(self, is_offline=True):
        """Returns the directory of the host's new environment."""
        described = self.describe()
        variables = {"UV_OFFLINE": "1", "UV_FIND_LINKS": str(self.index)}
        run = record.Record(
            name="job",
            hosts=["localhost"],
            options=[],
            command=[],
            nnodes="1",
            machines=1,
            variables=variables if is_offline else {},
            directory=str(self.work),
            environment=described,
            bundle="bundle",
            files={},
            start_id="",
        )
        bundle = self.folder / ".cache/gradfold/bundles/bundle"
        if not bundle.exists():
            write(bundle, {"ready": "", "bin/uv": f'#!/bin/sh\nexec {UV} "$@"\n'})
            (bundle / "bin/uv").chmod(0o755)
        setup = Setup(run, "localhost")
        setup.check()
        setup.install()
        return self.folder / ".cache/gradfold/environments" / described.name / "venv"


@pytest.fixture
def laptop(tmp_path, monkeypatch, caplog):
    laptop = Laptop(tmp_path)
    for name in [name for name in os.environ if name.startswith(("PIP_", "UV_", "XDG_"))]:
        monkeypatch.delenv(name)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", f"{PYTHON.parent}:/usr/bin:/bin")
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setattr(packages, "_sites", lambda: [laptop.site])
    monkeypatch.chdir(laptop.work)
    caplog.set_level(logging.INFO, "gradfold.hosts")
    return laptop


def output_of(*command, **variables):
    return subprocess.check_output(command, env=os.environ | variables, text=True).strip()


def test_each_kind_of_package_runs_on_the_host(laptop, caplog):
    native, outside = f"py3-none-linux_{os.uname().machine}", laptop.folder / "clone"
    for name in ("plain", "compiled"):
        write_wheel(laptop.index, name, {f"{name}.py": "print('index')"})
        laptop.has(name, {f"{name}.py": ""}, *(["conda", native] if name == "compiled" else []))
    laptop.has("solver", {"solver.so": ""}, "conda", native)
    laptop.has("pure", {"pure.py": "print('conda')"}, "conda")
    laptop.has("kernels", {"kernels.py": "print('built')"}, tag=native)
    laptop.has("firewall", {"firewall.py": ""}, "debian")
    files = {"../../../bin/old": "#!/gone/python\nimport kernels", "../../../share/a.txt": "a"}
    laptop.has("cloned", files, origin={"url": "https://example.org/a.git"})
    finder = f"MAPPING: dict[str, str] = {{'far': '{outside}/far'}}"
    laptop.has_editable("far", outside, {"__editable___far_finder.py": finder})
    write(outside, {"far/__init__.py": "print('far')", "far/.env": ""})
    commands = {"tool-1.0.dist-info/entry_points.txt": "[console_scripts]\ntool = tool:main"}
    laptop.has_editable("tool", laptop.work, {"tool.pth": f"{laptop.work}/src", **commands})
    tool = "import plain, compiled, pure, far\ndef main(): pass"
    write(laptop.work, {"src/tool/__init__.py": tool, "src/tool/a.so": "", ".gitignore": "*.so"})

    venv, described = laptop.install(), laptop.describe()
    assert described.roots == ["src"] and "src/tool/a.so" in described.sources
    assert output_of(venv / "bin/tool", PYTHONPATH="src") == "index\nindex\nconda\nfar"
    assert output_of(venv / "bin/old") == "built" and (venv / "share/a.txt").exists()
    assert not list(venv.rglob(".env"))
    assert "does not get solver==1.0" in caplog.text and "are not sent: firewall" in caplog.text

    write(laptop.work, {"src/tool/__init__.py": f"{tool}  # an edit"})
    assert laptop.describe().name == described.name
    write(outside, {"far/__init__.py": "print('an edit')"})
    (kernels,) = record.wheels_directory().glob("*/kernels-*")
    kernels.write_text("would break the host if it were sent again")
    assert output_of(laptop.install() / "bin/python", "-c", "import far") == "an edit"


def test_a_needed_package_without_a_substitute_is_named_before_any_is_installed(laptop):
    laptop.has("pure", {"pure.py": ""}, "conda")
    laptop.has("faiss", {"faiss/index.so": ""}, "conda")
    write(laptop.work, {"train.py": "import os.path as p, faiss"})
    with pytest.raises(HostError, match=r"(?s)faiss.*pip install --ignore-installed"):
        laptop.install()
    assert not list(laptop.folder.glob(".cache/gradfold/environments/**/pure.py"))


def test_a_host_with_a_gpu_is_told_what_triton_lacks(laptop, monkeypatch, caplog):
    laptop.has("triton", {"triton.py": ""}, "conda")
    tools = laptop.folder / "tools"
    write(tools, {"nvidia-smi": "#!/bin/sh\n"})
    (tools / "nvidia-smi").chmod(0o755)
    for name in "sh awk cat df flock git mkdir mktemp mv rm sync tar touch uname".split():
        (tools / name).symlink_to(shutil.which(name))
    (tools / PYTHON.name).symlink_to(PYTHON)
    monkeypatch.setenv("PATH", str(tools))
    monkeypatch.delenv("CC", raising=False)
    laptop.install()
    assert "has no C compiler, which Triton" in caplog.text


@pytest.mark.parametrize(
    ("version", "file", "line", "options"),
    [
        ("2.9.1+cu126", "requirements.txt", "torch==2.9.1+cu126\n", ["--torch-backend=cu126"]),
        ("2.9.1+cpu", "substitutes.txt", "torch==2.9.1\n", []),
    ],
)
def test_the_hosts_get_a_pytorch_for_their_gpus(laptop, version, file, line, options):
    laptop.has("torch", {"torch/a.so": ""}, tag="cp311-cp311-linux_x86_64", version=version)
    described = laptop.describe()
    assert (described.files[file], described.options, described.wheels) == (line, options, [])


def test_the_users_indexes_are_used_and_their_passwords_are_not_logged(laptop, monkeypatch, caplog):
    write(laptop.folder, {"pip.conf": "[global]\nindex-url = https://me:secret@a.test/simple"})
    monkeypatch.setenv("PIP_CONFIG_FILE", str(laptop.folder / "pip.conf"))
    monkeypatch.setenv("UV_INDEX_FIRM_PASSWORD", "secret")
    urls = ("https://b.test/simple", "https://c.test/simple", "https://d.test/whl/cpu")
    files = {
        "pyproject.toml": f'[[tool.uv.index]]\nname = "firm"\nurl = "{urls[0]}"',
        "uv.lock": "".join(f'source = {{ registry = "{url}" }}\n' for url in urls),
    }
    write(laptop.work, files)
    variables = laptop.describe().index_variables
    assert variables["UV_DEFAULT_INDEX"] == "https://me:secret@a.test/simple"
    assert variables["UV_INDEX"] == f"firm={urls[0]} {urls[1]}"
    assert variables["UV_INDEX_FIRM_PASSWORD"] == "secret"
    assert "a.test" in caplog.text and "secret" not in caplog.text
    assert "secret" not in indexes.without_passwords(variables["UV_DEFAULT_INDEX"])


@pytest.fixture
def private_index(laptop):
    """The URL of an index that has the package `firm`, and demands the password in that URL."""
    (laptop.index / "firm").mkdir()
    write_wheel(laptop.index / "firm", "firm", {"firm.py": "print('private')"})

    class Handler(http.server.SimpleHTTPRequestHandler):
        def __init__(self, *arguments):
            super().__init__(*arguments, directory=laptop.index)

        def send_head(self):
            if self.headers["Authorization"] != f"Basic {base64.b64encode(b'me:secret').decode()}":
                return self.send_error(401)
            return super().send_head()

    # gradfold sends no index at 127.0.0.1, which other machines cannot reach.
    with http.server.ThreadingHTTPServer(("127.0.0.2", 0), Handler) as index:
        threading.Thread(target=index.serve_forever).start()
        yield f"http://me:secret@127.0.0.2:{index.server_port}"
        index.shutdown()


def test_a_package_of_a_private_index_is_named_until_pip_knows_that_index(
    laptop, private_index, monkeypatch
):
    laptop.has("firm", {"firm.py": ""})
    with pytest.raises(HostError, match=r"(?s)firm.*Set PIP_EXTRA_INDEX_URL"):
        laptop.install()
    monkeypatch.setenv("NO_PROXY", "127.0.0.2")
    monkeypatch.setenv("PIP_INDEX_URL", f"{private_index}/empty")
    monkeypatch.setenv("PIP_EXTRA_INDEX_URL", private_index)
    venv = laptop.install(is_offline=False)
    assert output_of(venv / "bin/python", "-c", "import firm") == "private"


def test_data_that_a_configuration_names_travels_and_the_rest_is_named(laptop, monkeypatch, caplog):
    config = (
        "dataset: data/a.jsonl  # not data/old.jsonl\nmore: [parts/*.bin, 'with space']\n"
        "base: base.json\noutput_dir: saves\nreport_to: wandb\nkeys: [.env, alias, .ssh]\nroot: .\n"
    )
    sent = ["data/a.jsonl", "parts/1.bin", "with space/a", "data/b.jsonl", "extra/a"]
    kept = ["data/old.jsonl", "saves/a", "wandb/a", ".env", ".ssh/key", "extra/.env"]
    configs = {"conf/sft.yaml": config, "conf/base.json": '{"test": "data/b.jsonl"}'}
    write(laptop.work, dict.fromkeys(sent + kept, "") | configs | {".gitignore": "*"})
    (laptop.work / "alias").symlink_to(".env")
    files = project.files_to_send(laptop.work, ["--config=conf/sft.yaml"], ["extra"])
    assert sorted(files) == sorted([*sent, *configs, "alias"])

    project.report(laptop.work, ["conf/sft.yaml"], files)
    assert (
        "are not sent: .env, .gitignore, saves/, wandb/, data/old.jsonl, extra/.env." in caplog.text
    )
    monkeypatch.setattr(os, "environ", {"CUDA_VISIBLE_DEVICES": "2", "HF_TOKEN": "a", "A": "b"})
    environment.report_variables(["HF_TOKEN"])
    assert "variables that are not sent: CUDA_VISIBLE_DEVICES. " in caplog.text
    with pytest.raises(HostError, match=r"cannot send '\.\./index': it lies outside"):
        project.check_directory(laptop.work, ["../index"])
