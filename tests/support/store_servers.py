"""Real SFTP, FTP, WebDAV and Azure servers on loopback, each in a process that a test can restart.

As a program, this file is the SFTP or FTP server: store_servers.py PROTOCOL PORT ROOT
"""

import asyncio
import base64
import json
import socket
import subprocess
import sys
from pathlib import Path

import asyncssh
from harness import die_with_the_tests
from ports import reserve_port
from pyftpdlib import authorizers, handlers, servers
from server import SCALE, wait_until

PASSWORD = "password-of-the-test"
REFUSAL = "refuse"  # while the SFTP server's root has this file, each first block is refused


class Store:
    """A server that stores its files in the directory `root`.

    Attributes:
        url: The URL of a checkpoint folder, which contains only the file README.
        variables: The environment with which a client reaches the server.
    """

    def __init__(self, root):
        self.root, self.port = root, reserve_port()
        self.folder = root / "jobs"
        self.folder.mkdir(parents=True)
        self.command, self.url, self.variables = self.settings()
        self.start()
        self.add_readme()

    def start(self):
        self.process = subprocess.Popen(list(map(str, self.command)), preexec_fn=die_with_the_tests)
        wait_until(self.is_listening, "the start of the store", 60 * SCALE, pause=0.05)

    def is_listening(self):
        assert self.process.poll() is None, "the store's server has ended"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def stop(self):
        self.process.kill()
        self.process.wait()

    def add_readme(self):
        (self.folder / "README").write_text("checkpoints")

    def names(self):
        return sorted(path.name for path in self.folder.rglob("*") if path.is_file())


class Sftp(Store):
    """Like an account on a NAS, which sees one directory as /, and therefore has no /tmp."""

    def settings(self):
        command = [sys.executable, __file__, "sftp", self.port, self.root]
        options = {"password": PASSWORD, "look_for_keys": False, "allow_agent": False}
        url = f"sftp://test@127.0.0.1:{self.port}/jobs"
        return command, url, {"FSSPEC_SFTP": json.dumps(options)}


class Ftp(Store):
    protocol = "ftp"

    def settings(self):
        command = [sys.executable, __file__, self.protocol, self.port, self.root]
        return command, f"ftp://test@127.0.0.1:{self.port}/jobs", {"FSSPEC_FTP_PASSWORD": PASSWORD}


class OldFtp(Ftp):
    """Like vsftpd, it lacks the command MLSD, and lists a missing directory as empty."""

    protocol = "old-ftp"


class WebDav(Store):
    def settings(self):
        users = {"simple_dc": {"user_mapping": {"*": {"test": {"password": PASSWORD}}}}}
        basic = {"http_authenticator": {"accept_digest": False, "default_to_digest": False}}
        file = self.root / "wsgidav.json"
        file.write_text(json.dumps(users | basic))
        command = [sys.executable, "-m", "wsgidav.server.server_cli", "-qq", f"--config={file}"]
        command += ["--host=127.0.0.1", f"--port={self.port}", f"--root={self.root}"]
        base_url = f"http://127.0.0.1:{self.port}"
        options = {"base_url": base_url, "auth": ["test", PASSWORD], "timeout": 600}
        return command, "webdav://jobs", {"FSSPEC_WEBDAV": json.dumps(options)}


class Azure(Store):
    """Needs adlfs, and Azurite's program azurite-blob in PATH."""

    def settings(self):
        key = base64.b64encode(PASSWORD.encode()).decode()
        command = ["env", f"AZURITE_ACCOUNTS=test:{key}", "azurite-blob", f"--location={self.root}"]
        command += ["--blobHost=127.0.0.1", f"--blobPort={self.port}", "--silent"]
        command += ["--disableTelemetry", "--skipApiVersionCheck"]
        self.account = (
            f"DefaultEndpointsProtocol=http;AccountName=test;AccountKey={key};"
            f"BlobEndpoint=http://127.0.0.1:{self.port}/test;"
        )
        return command, "abfs://models/jobs", {"AZURE_STORAGE_CONNECTION_STRING": self.account}

    def stop(self):
        self.process.terminate()  # after SIGKILL, Azurite would have forgotten its newest files
        self.process.wait()

    def container(self):
        from azure.storage.blob import ContainerClient

        return ContainerClient.from_connection_string(self.account, "models")

    def add_readme(self):
        self.container().create_container()
        self.container().upload_blob("jobs/README", b"checkpoints")

    def names(self):
        return sorted(name.rpartition("/")[2] for name in self.container().list_blob_names())


async def serve_sftp(port, root):
    class Login(asyncssh.SSHServer):
        def password_auth_supported(self):
            return True

        def validate_password(self, username, password):
            return password == PASSWORD

    class Files(asyncssh.SFTPServer):
        def write(self, file_obj, offset, data):
            if offset == 0 and Path(root, REFUSAL).exists():
                raise asyncssh.SFTPFailure("The test refuses the write")
            return super().write(file_obj, offset, data)

    await asyncssh.listen(
        "127.0.0.1",
        port,
        server_factory=Login,
        server_host_keys=[asyncssh.generate_private_key("ssh-ed25519")],
        sftp_factory=lambda channel: Files(channel, chroot=root),
    )
    await asyncio.Future()


class OldFtpHandler(handlers.FTPHandler):
    def ftp_MLSD(self, path):
        self.respond("500 Unknown command.")

    def ftp_LIST(self, path):
        if self.fs.lexists(path):
            super().ftp_LIST(path)
        else:
            self.push_dtp_data(b"\r\n", cmd="LIST")


def serve_ftp(port, root, handler):
    handler.authorizer = authorizers.DummyAuthorizer()
    handler.authorizer.add_user("test", PASSWORD, root, perm="elradfmw")
    servers.FTPServer(("127.0.0.1", port), handler).serve_forever()


if __name__ == "__main__":
    protocol, port, root = sys.argv[1:]
    if protocol == "sftp":
        asyncio.run(serve_sftp(int(port), root))
    else:
        serve_ftp(int(port), root, OldFtpHandler if protocol == "old-ftp" else handlers.FTPHandler)
