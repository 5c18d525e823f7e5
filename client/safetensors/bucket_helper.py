"""Lists, reads, writes and deletes the files at URLs, with fsspec. bucket.h tells how it is used.

This text is part of the C library. It talks through its standard input, which is a socket. Each
frame has a kind, a number, a detail, and the length of the payload that follows:

    request                   what follows                      answer before DONE
    LIST url                                                    ENTRY(size, time) name, for each
    READ(bytes_max) url                                         ENTRY(bytes), and DATA
    WRITE(size, mode) url     DATA, and COMMIT
    DELETE url

DONE has an errno or 0, and the reason as its payload.
"""

import contextlib
import datetime
import errno
import os
import re
import select
import struct
import sys
import threading
import time

LIST, READ, WRITE, DELETE, ENTRY, DATA, COMMIT, DONE = range(1, 9)
WRITE_UNIQUE, WRITE_NEW, WRITE_REPLACING = range(3)
FRAME = struct.Struct("=QQqQ")
MIB = 2**20
READ_BYTES = 8 * MIB
PART_BYTES_MIN, PART_BYTES_USUAL_MAX = 8 * MIB, 32 * MIB
PARTS_MAX = 9000  # S3 allows 10,000
TEXT_BYTES_MAX = 1500
ABORT_SECONDS = 10
PACKAGES = {"s3": "s3fs", "s3a": "s3fs", "gs": "gcsfs", "gcs": "gcsfs"}
TIME_KEYS = ("LastModified", "mtime", "last_modified", "time")
# Google's quotaExceeded limits a rate. To take it for a full bucket would delete older files.
FULL_BUCKET = re.compile(r"\((XMinioStorageFull|XMinioAdminBucketQuotaExceeded|QuotaExceeded)\)")
ERRNOS = {FileNotFoundError: errno.ENOENT, FileExistsError: errno.EEXIST}


class Channel:
    def __init__(self):
        self._input = sys.stdin.buffer
        self._output = open(sys.stdin.fileno(), "wb", closefd=False)

    def _read(self, size):
        data = self._input.read(size)
        if len(data) < size:
            raise EOFError
        return data

    def receive(self):
        kind, number, detail, size = FRAME.unpack(self._read(FRAME.size))
        return kind, number, detail, self._read(size)

    def send(self, kind, number=0, detail=0, payload=b""):
        self._output.write(FRAME.pack(kind, number, detail, len(payload)))
        self._output.write(payload)
        self._output.flush()


# -- Errors ----------------------------------------------------------------------------------------


def without_secrets(text):
    """An error can quote a request, with its signature or its token."""
    for name, value in os.environ.items():
        if re.search("SECRET|TOKEN|PASSWORD|KEY", name) and len(value) >= 8:
            text = text.replace(value, "[hidden]")
    text = re.sub(r"(://[^\s?]*)\?\S+", r"\1", text)
    text = re.sub(r"://[^\s/@]*:[^\s/@]*@", "://", text)
    return re.sub(r"(Bearer |Signature=|Credential=)\S+", r"\1[hidden]", text)


def describe(error):
    """Returns an errno and the reason. s3fs keeps the bucket's own words in an error's cause."""
    cause = error.__cause__ if hasattr(error.__cause__, "response") else error
    text = str(cause)
    if isinstance(cause, FileNotFoundError) and cause.errno is None:
        text = f"nothing has the name {text}"
    elif not isinstance(cause, OSError) and cause is error:
        text = f"{type(error).__name__}: {text}"
    number = ERRNOS.get(type(error), errno.EIO)
    if FULL_BUCKET.search(text) or getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT):
        number = errno.ENOSPC
    return number, without_secrets(text)


def open_file_system(url):
    """Raises OSError, but none that would say that the URL has no files."""
    protocol, _, path = url.partition("://")
    if protocol in PACKAGES and path.startswith("/"):
        # With an empty variable, s3://$BUCKET/jobs would be a stranger's bucket "jobs".
        raise OSError("the URL names no bucket")
    try:
        import fsspec

        return fsspec.core.url_to_fs(url)[0]
    except ImportError as error:
        package = PACKAGES.get(protocol, "fsspec" if error.name == "fsspec" else None)
        advice = f"Run `{sys.executable} -m pip install {package}`" if package else error
        raise OSError(f"Python lacks a package for {protocol}://. {advice}") from None
    except FileNotFoundError as error:  # such as a file with credentials
        raise OSError(str(error)) from None


# -- The operations --------------------------------------------------------------------------------


def seconds_of(info):
    for key in TIME_KEYS:
        if isinstance(info.get(key), datetime.datetime):
            return int(info[key].timestamp())
        if isinstance(info.get(key), (int, float)):
            return int(info[key])
    return 0


class Helper:
    def __init__(self):
        self._channel = Channel()
        self._files = None  # the file system
        self._has_directories = False
        self._upload = None  # an open file that is not committed

    def _list(self, path):
        for info in self._files.ls(path, detail=True):
            # A bucket may list the object that stands for the folder itself.
            if info["name"].rstrip("/") != path.rstrip("/"):
                name = os.fsencode(info["name"].rstrip("/").rpartition("/")[2])
                size = info.get("size") or 0
                self._channel.send(ENTRY, size, seconds_of(info), name[:TEXT_BYTES_MAX])
            elif info["type"] != "directory" and not info["name"].endswith("/"):
                raise NotADirectoryError("it is a file, and no folder")

    def _read(self, path, bytes_max):
        info = self._files.info(path)
        if info["type"] == "directory":
            raise IsADirectoryError("it is not a regular file")
        size = min(info["size"], bytes_max)
        self._channel.send(ENTRY, size)
        for start in range(0, size, READ_BYTES):
            data = self._files.cat_file(path, start=start, end=min(start + READ_BYTES, size))
            self._channel.send(DATA, payload=data)

    def _write_in_equal_parts(self, data, part_bytes):
        """s3fs sends all that it has as one part, and Cloudflare's R2 refuses unequal parts."""
        while data:
            room = part_bytes - self._upload.tell() % part_bytes
            self._upload.write(data[:room])
            data = data[room:]

    def _write(self, path, size, mode):
        """Uses no `with`, because of findings/s3fs_commits_half_a_file.sh."""
        part_bytes = min(max(size // 32, PART_BYTES_MIN), PART_BYTES_USUAL_MAX)
        part_bytes = max(part_bytes, size // PARTS_MAX + MIB) // MIB * MIB
        if mode == WRITE_UNIQUE and self._has_directories:
            with contextlib.suppress(OSError):  # the job's directory exists, or open() says why not
                self._files.mkdir(path.rpartition("/")[0], create_parents=False)
        self._upload = self._files.open(path, "wb", block_size=part_bytes, autocommit=False)
        while True:
            kind, _, _, data = self._channel.receive()
            if kind == COMMIT:
                break
            self._write_in_equal_parts(data, part_bytes)
        self._upload.close()
        if mode == WRITE_NEW and self._files.exists(path):
            raise FileExistsError("the file exists")
        self._upload.commit()
        self._upload = None

    def _abort_upload(self):
        """Without this, the bucket would keep the parts, and charge for them."""
        if self._upload is not None:
            with contextlib.suppress(Exception):
                self._upload.discard()

    def _execute(self, kind, number, detail, url):
        if self._files is None:
            self._files = open_file_system(url)
            self._has_directories = url.partition("://")[0] not in PACKAGES
        self._files.invalidate_cache()
        self._files.dircache.clear()  # not each file system does that above
        path = self._files._strip_protocol(url)
        if kind == LIST:
            self._list(path)
        elif kind == READ:
            self._read(path, number)
        elif kind == WRITE:
            self._write(path, number, detail)
        else:
            self._files.rm_file(path)

    def _serve(self):
        while True:
            kind, number, detail, url = self._channel.receive()
            try:
                self._execute(kind, number, detail, os.fsdecode(url))
            except Exception as error:
                failure, reason = describe(error)
                self._channel.send(DONE, failure, payload=os.fsencode(reason)[:TEXT_BYTES_MAX])
                if kind == WRITE:  # the socket may still have frames of the upload
                    return
            else:
                self._channel.send(DONE)

    def _end_after_hangup(self):
        """The main thread may hang in a request."""
        poll = select.poll()
        poll.register(sys.stdin, select.POLLRDHUP)
        poll.poll()
        threading.Timer(ABORT_SECONDS, os._exit, [1]).start()
        time.sleep(ABORT_SECONDS / 2)
        self._abort_upload()

    def run(self):
        threading.Thread(target=self._end_after_hangup, daemon=True).start()
        try:
            self._serve()
        finally:
            self._abort_upload()
            os._exit(0)  # the destructor of an open file would upload it


if __name__ == "__main__":
    if os.fork() != 0:
        os._exit(0)
    Helper().run()
