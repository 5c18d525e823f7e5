"""The secret of a job, from which the key of its servers and all its tokens follow.

The first machine derives the secret from the user's key and the job's name. So the same command
meets the other machines again after the job's directory was lost. The secret tells nothing about
the user's key, and so serves only this job.

The secret reaches other programs only through their standard input. Workers get a token.
"""

import hmac
import os
import subprocess
from pathlib import Path

from gradfold._cli import job_directory
from gradfold._cli.errors import CommandError, ExitStatus
from gradfold._util import env, programs

_CHARACTERS_MIN = 32
_FILE = "secret"


def take_from_environment() -> str | None:
    """Returns $GRADFOLD_SECRET, and removes it, so that no child inherits it."""
    secret = os.environ.pop(env.SECRET, "").strip()
    if secret and (len(secret) < _CHARACTERS_MIN or not secret.isprintable()):
        raise CommandError(
            f"cannot use {env.SECRET}: it needs at least {_CHARACTERS_MIN} printable characters. "
            "Paste the whole line, or make a secret with `openssl rand -hex 32`",
            ExitStatus.USAGE,
        )
    return secret or None


def stored(directory: Path) -> str | None:
    try:
        return (directory / _FILE).read_text("utf-8").strip() or None
    except FileNotFoundError:
        return None


def store(directory: Path, secret: str) -> None:
    if stored(directory) != secret:
        job_directory.write_file(directory / _FILE, f"{secret}\n")


def derive(job: str) -> str:
    """Returns the same secret for each call of this user with this job. Raises CommandError."""
    identity = _users_identity()
    _run_token_command("make this user's key", "init", str(identity))
    key = (identity / "identity.pem").read_bytes()
    return hmac.new(key, f"the secret of job {job}".encode(), "sha256").hexdigest()


def _users_identity() -> Path:
    """Returns the directory that gradfoldd would use."""
    named = os.environ.get("GRADFOLDD_IDENTITY") or os.environ.get("STATE_DIRECTORY", "")
    if named:
        return Path(named.partition(":")[0])
    return job_directory.state_home() / "gradfold"


def make_identity(identity: Path, secret: str) -> None:
    """Writes the key and the root token that follow from the secret. Raises CommandError."""
    _run_token_command("make the job's key", "init", str(identity), "--from-secret", secret=secret)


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
        reason = " ".join(result.stderr.split()).replace("--identity", "GRADFOLDD_IDENTITY")
        raise CommandError(f"cannot {purpose}: {reason}")
    return result.stdout.strip()
