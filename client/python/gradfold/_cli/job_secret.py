"""The secret of a job, from which the key of its servers and all its tokens follow.

The first machine generates the secret at random, and each member keeps it with the job. So a later
job of the same name has a different secret, and an old join command cannot reach it.

The secret reaches other programs only through their standard input. Workers get a token.
"""

import contextlib
import hmac
import os
import secrets
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from gradfold._cli import job_directory, stored_format
from gradfold._cli.errors import CommandError, ExitStatus
from gradfold._cli.record import Record, unique
from gradfold._client import environment
from gradfold._util import env, programs

_CHARACTERS_MIN = 32
_FORMAT = 1  # of both files
_FILE = "secret"
_HISTORY_FILE = "secrets.sha256"  # has a hash of each secret that was stored, and is never removed
_SECRET_HASH_VARIABLE = "GRADFOLD_WORKER_SECRET_HASH"  # see client/elastic/state/folder.h
_JOINED_RUN_VARIABLE = "GRADFOLD_WORKER_JOINED_RUN"


def take_from_environment() -> str | None:
    """Returns $GRADFOLD_SECRET, and removes it, so that no child inherits it."""
    secret = os.environ.pop(env.SECRET, "").strip()
    if secret:
        environment.parse(env.SECRET, secret, env.SECRET)
    if secret and (len(secret) < _CHARACTERS_MIN or not secret.isprintable()):
        raise CommandError(
            f"cannot use {env.SECRET}: it needs at least {_CHARACTERS_MIN} printable characters. "
            "Copy the whole join command, or make a secret with `openssl rand -hex 32`",
            ExitStatus.USAGE,
        )
    return secret or None


def _read(path: Path) -> str:
    """Returns "" if the file is missing. Raises CommandError if it has a later format."""
    try:
        text = path.read_text("utf-8")
    except FileNotFoundError:
        return ""
    stored_format.check_text(path, text, _FORMAT)
    return text


def check_formats(directory: Path) -> None:
    """Raises CommandError if a later gradfold has written a file of the secret."""
    for name in _FILE, _HISTORY_FILE:
        _read(directory / name)


def stored(directory: Path) -> str | None:
    return _read(directory / _FILE).strip() or None


def _history(directory: Path) -> list[str]:
    return _read(directory / _HISTORY_FILE).split()


def store(directory: Path, secret: str) -> None:
    if stored(directory) == secret:
        return
    hashes = [*_history(directory), hash_with(secret, "history")]
    job_directory.write_file(directory / _HISTORY_FILE, "\n".join(hashes) + "\n")
    job_directory.write_file(directory / _FILE, f"{secret}\n")


def check_is_not_replaced(directory: Path, secret: str) -> None:
    """Raises CommandError. A server with the old key would offer the present job to its holders."""
    is_other = stored(directory) not in (None, secret)
    if is_other and hash_with(secret, "history") in _history(directory):
        raise CommandError(
            f"cannot use this {env.SECRET}: the job on this machine has a newer secret. Use the "
            "newer join command, which `gradfold join-command` prints. If the newer secret was a "
            f"mistake, remove '{directory / _FILE}'"
        )


def forget_job(directory: Path) -> None:
    """Removes the secret and the members, so that the next first command begins without them."""
    (directory / _FILE).unlink(missing_ok=True)
    Record.remove(directory)


def inherit_job(directory: Path, records: dict[Path, Record], live_run: int) -> None:
    """Copies the newest record and secret that this member may have saved under another host name.

    Without them, it would train from the checkpoints in its remote home although other machines
    have continued. If the host is a further machine instead, it gets another id when it meets the
    member whose record it has copied.

    Args:
        records: Those of the home's other hosts, by directory, unless their training has ended.
        live_run: The training of the checkpoint folder, which the workers would load; 0: none.
    """
    own = Record.load(directory)
    if own.run:
        records = {directory: own, **records}
    of_live_run = {path: record for path, record in records.items() if record.run == live_run}
    records = of_live_run or records
    if directory in records:
        records = {path: record for path, record in records.items() if record.id == own.id}
    newest = max(records, key=Record.saved_time, default=directory)
    secret = stored(newest)
    if newest == directory or not secret:
        return
    if secret != stored(directory) and hash_with(secret, "history") in _history(directory):
        return  # this host has deleted that training, or has replaced its secret
    hashes = unique([*_history(directory), *_history(newest)])
    job_directory.write_file(directory / _HISTORY_FILE, "\n".join(hashes) + "\n")
    job_directory.write_file(directory / _FILE, f"{secret}\n")
    records[newest].save(directory)


def stored_or_new(directory: Path) -> str:
    """Returns the secret for a first command that was given none."""
    record = Record.load(directory)
    # The secret is that of another machine's job, and this command will begin a different one.
    if record.join_commands and not record.run:
        forget_job(directory)
    secret = stored(directory) or secrets.token_hex(32)
    store(directory, secret)
    return secret


def hash_with(secret: str, text: str) -> str:
    """Returns a hash of both that tells nothing about the secret."""
    return hmac.new(secret.encode(), text.encode(), "sha256").hexdigest()


def tell_workers(secret: str, job: str, joined_run: int | None) -> None:
    """Sets the variables by which a join command's workers load no later training from the folder.

    Args:
        joined_run: The training that this machine has had, or 0. None: it has no join command.
    """
    os.environ[_SECRET_HASH_VARIABLE] = hash_with(secret, f"the checkpoints of job {job}")
    os.environ.pop(_JOINED_RUN_VARIABLE, None)
    if joined_run is not None:
        os.environ[_JOINED_RUN_VARIABLE] = f"{joined_run:x}"


def make_identity(identity: Path, secret: str, job: str) -> None:
    """Writes the key and the root token that follow from the secret and the job's name.

    With the name in the key, the machines of two jobs that were given one secret and one port do
    not take each other for members. Raises CommandError.
    """
    seed = hash_with(secret, f"the key of job {job}")
    _run_token_command("make the job's key", "init", str(identity), "--from-secret", secret=seed)


@contextlib.contextmanager
def temporary_identity(secret: str, job: str) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        make_identity(Path(directory), secret, job)
        yield Path(directory)


def root_token(identity: Path) -> str:
    return (identity / "root.token").read_text("utf-8").strip()


def new_token(identity: Path, job: str, *options: str) -> str:
    """Returns a token for the workers of a job. Raises CommandError."""
    words = "new", "--quiet", f"--identity={identity}", f"--job={job}", *options
    return _run_token_command("make a token for the workers", *words)


def _run_token_command(purpose: str, *words: str, secret: str = "") -> str:
    result = subprocess.run(
        [programs.find("gradfoldctl"), "token", *words],
        input=secret,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
    )
    if result.returncode:
        reason = " ".join(result.stderr.split())
        raise CommandError(f"cannot {purpose}: {reason}")
    return result.stdout.strip()
