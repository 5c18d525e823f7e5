"""Finds the package indexes that the user has configured for pip or uv."""

import configparser
import contextlib
import netrc
import os
import re
import sys
import urllib.parse
from dataclasses import dataclass, field
from pathlib import Path

from gradfold._hosts.packages import normalized, text_of

_PYPI = "https://pypi.org/simple"
_UV_VARIABLES = {
    "UV_DEFAULT_INDEX": "index-url",
    "UV_INDEX_URL": "index-url",
    "UV_INDEX": "extra-index-url",
    "UV_EXTRA_INDEX_URL": "extra-index-url",
    "UV_FIND_LINKS": "find-links",
    "UV_INSECURE_HOST": "trusted-host",
}
# Options for package indexes, as pip names them.
_KEYS = ("index-url", "extra-index-url", "find-links", "trusted-host")

_Settings = list[tuple[str, str]]  # a key of _KEYS and one value, the most important first


@dataclass
class Indexes:
    """Where the user's packages come from.

    Attributes:
        variables: Make uv on a host use the indexes. They may hold passwords.
        hosts: The names of the indexes' machines.
        local_files: The names of the files in directories that serve as an index.
    """

    variables: dict[str, str] = field(default_factory=dict)
    hosts: list[str] = field(default_factory=list)
    local_files: list[str] = field(default_factory=list)

    def has_local(self, name: str, version: str) -> bool:
        start = normalized(f"{name}-{version}-")
        return any(normalized(file).startswith(start) for file in self.local_files)


def without_passwords(text: str) -> str:
    return re.sub(r"://[^/@\s]+@", "://", text)


def _config_home() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")


def _of_pip() -> _Settings:
    parser = configparser.RawConfigParser(strict=False)
    folders = ["/etc/xdg/pip", "/etc", f"{Path.home()}/.pip", f"{_config_home()}/pip", sys.prefix]
    paths = [f"{folder}/pip.conf" for folder in folders]
    if (named := os.environ.get("PIP_CONFIG_FILE", "")) != os.devnull:
        with contextlib.suppress(configparser.Error):
            parser.read([*paths, named])
    values = {
        key.replace("_", "-"): value
        for section in ("global", "install")
        if section in parser
        for key, value in parser[section].items()
    }
    return [
        (key, word)
        for key in _KEYS
        for word in os.environ.get(f"PIP_{normalized(key).upper()}", values.get(key, "")).split()
    ]


def _of_uv(directory: Path) -> _Settings:
    """Python 3.10 has no parser for TOML, so patterns find the few keys."""
    settings = [
        (key, word)
        for name, key in _UV_VARIABLES.items()
        for word in os.environ.get(name, "").replace(",", " ").split()
    ]
    paths = [directory / "uv.toml", directory / "pyproject.toml", _config_home() / "uv/uv.toml"]
    for path in [*paths, Path("/etc/uv/uv.toml")]:
        for table in re.split(r"(?m)^(?=\[)", re.sub(r"(?m)^\s*#.*", "", text_of(path))):
            if path.name == "pyproject.toml" and not re.match(r"\[+tool\.uv\b", table):
                continue
            pairs = re.findall(r"(?m)^([\w-]+) *= *(\[[^\]]*\]|.*)", table)
            values = {key: re.findall(r"""["'](.+?)["']""", text) for key, text in pairs}
            settings += [(key, word) for key in _KEYS for word in values.get(key, [])]
            if re.match(r"\[\[(tool\.uv\.)?index\]\]", table) and values.get("url"):
                key = "index-url" if re.search(r"default *= *true", table) else "extra-index-url"
                settings.append((key, "=".join([*values.get("name", []), *values["url"]])))
    locked = re.findall(r'registry = "(.+?)"', text_of(directory / "uv.lock"))
    known = {without_passwords(word.split("=")[-1]).rstrip("/") for _, word in settings}
    return settings + [("extra-index-url", url) for url in locked if url.rstrip("/") not in known]


def _with_login(url: str) -> str:
    """Adds the login that ~/.netrc has for the URL's machine."""
    with contextlib.suppress(OSError, netrc.NetrcParseError):
        host = urllib.parse.urlsplit(url).hostname
        if host and "@" not in url and (login := netrc.netrc().hosts.get(host)):
            user, password = (urllib.parse.quote(text or "", safe="") for text in login[::2])
            return url.replace("://", f"://{user}:{password}@", 1)
    return url


def find(directory: Path) -> Indexes:
    indexes = Indexes()
    words: dict[str, list[str]] = {key: [] for key in _KEYS}
    for key, word in dict.fromkeys(_of_uv(directory) + _of_pip()):
        name = re.match(r"([\w.-]+=)?", word)  # uv finds an index's password by its name
        assert name
        url = word[name.end() :]
        host = urllib.parse.urlsplit(url).hostname
        if key == "trusted-host":
            words[key].append(word)
        elif not host:
            folder = directory / os.path.expanduser(url.removeprefix("file://"))
            files = [*folder.glob("*.*"), *folder.glob("*/*.whl")]
            indexes.local_files += [path.name for path in files]
        # A host cannot reach this machine's own proxy, and must not get a CPU build of PyTorch.
        elif host not in ("localhost", "127.0.0.1") and not url.rstrip("/").endswith("/cpu"):
            if url.rstrip("/") != _PYPI:
                words[key].append(name[0] + _with_login(url))
                indexes.hosts += [] if host in indexes.hosts else [host]
    variables = {
        "UV_DEFAULT_INDEX": "".join(words["index-url"][:1]),
        "UV_INDEX": " ".join(words["extra-index-url"] + words["index-url"][1:]),
        "UV_FIND_LINKS": ",".join(words["find-links"]),
        "UV_INSECURE_HOST": " ".join(words["trusted-host"]),
    }
    if variables["UV_INDEX"]:  # each version is fixed, and the first index that has it wins
        variables["UV_INDEX_STRATEGY"] = "unsafe-first-match"
    indexes.variables = {name: value for name, value in variables.items() if value} | {
        name: value
        for name, value in os.environ.items()
        if re.fullmatch(r"UV_INDEX_\w+_(USERNAME|PASSWORD)", name)
    }
    return indexes
