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

import calendar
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
WRITE_UNIQUE, WRITE_NOTE, WRITE_NEW, WRITE_REPLACING = range(4)
FRAME = struct.Struct("=QQqQ")
MIB = 2**20
READ_BYTES = 8 * MIB
PART_BYTES_MIN, PART_BYTES_USUAL_MAX = 8 * MIB, 32 * MIB
PARTS_MAX = 9000  # S3 allows 10,000
TEXT_BYTES_MAX = 1500
ABORT_SECONDS = 10
PACKAGES = {
    **dict.fromkeys(["s3", "s3a"], "s3fs"),
    **dict.fromkeys(["gs", "gcs"], "gcsfs"),
    **dict.fromkeys(["abfs", "abfss", "az"], "adlfs"),
    **dict.fromkeys(["sftp", "ssh"], "fsspec paramiko"),
    **dict.fromkeys(["webdav", "dav"], "fsspec webdav4"),
    "hf": "huggingface_hub",
}
# Other clients ignore autocommit=False, or write to the server's /tmp, which an account may lack.
# Without discard(), huggingface_hub 2.9 leaves the whole file of a failed upload in $TMPDIR.
URLS_WITH_COMMIT = ("s3://", "s3a://", "gs://", "gcs://", "hf://buckets/")
TIME_KEYS = ("LastModified", "mtime", "last_modified", "modified", "time")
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
    text = re.sub(r"\s*\n\s*", " ", str(cause))  # a line of the log has no line breaks
    if isinstance(cause, FileNotFoundError) and cause.errno is None:
        text = f"nothing has the name {text}"
    elif isinstance(cause, EOFError):
        text = "the server has closed the connection"
    elif not isinstance(cause, OSError) and cause is error:
        text = f"{type(error).__name__}: {text}"
    number = ERRNOS.get(type(error), errno.EIO)
    if FULL_BUCKET.search(text):
        number = errno.ENOSPC
    elif getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT):
        # This machine's disk is full. Passing on ENOSPC would delete the store's older files.
        text += ". The store's client may need room for the whole file in this machine's $TMPDIR"
    return number, without_secrets(text)


def avoid_s3_checksums(profile):
    """Some stores refuse botocore's checksum, and others keep it as part of the file.

    Our files have their own checksum. A bucket with Object Lock requires botocore's, so the user's
    setting wins. The variable would override the configuration file, which is why that is read.
    """
    import botocore.session

    settings = botocore.session.Session(profile=profile).get_scoped_config()
    if "request_checksum_calculation" not in settings:
        os.environ.setdefault("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")


def open_file_system(url):
    """Raises OSError, but none that would say that the URL has no files."""
    protocol, _, path = url.partition("://")
    if protocol in PACKAGES and path.startswith("/"):
        # With an empty variable, s3://$BUCKET/jobs would be a stranger's bucket "jobs".
        raise OSError("the URL names no bucket")
    try:
        import fsspec

        webdav = fsspec.config.conf.get("webdav", {})
        if isinstance(webdav.get("auth"), list):  # from JSON, but webdav4 0.11 needs a tuple
            webdav["auth"] = tuple(webdav["auth"])
        files = fsspec.core.url_to_fs(url)[0]
        if PACKAGES.get(protocol) == "s3fs":
            avoid_s3_checksums(files.kwargs.get("profile"))  # s3fs connects at its first request
        return files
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
    if re.match(r"\d{14}", str(info.get("modify"))):  # FTP, in UTC
        return calendar.timegm(time.strptime(info["modify"][:14], "%Y%m%d%H%M%S"))
    return 0


def write_piece(file, data):
    """By default, paramiko awaits an answer to every 32 KiB, which gives about 1 MB/s.

    If it never waits, paramiko 5.1 ignores a refused write, even in close(). So the last byte
    waits, and that checks all earlier answers.
    """
    if not hasattr(file, "set_pipelined"):
        file.write(data)
        return
    for is_pipelined, part in (True, data[:-1]), (False, data[-1:]):
        file.set_pipelined(is_pipelined)
        file.write(part)
        file.flush()


class Helper:
    def __init__(self):
        self._channel = Channel()
        self._files = None  # the file system
        self._protocol = None
        self._has_commit = False
        self._upload = None  # the open file. If nothing referred to it, it would be published
        self._undo = None  # a function that removes what an unfinished write has left

    def _forget_listings(self):
        self._files.invalidate_cache()
        self._files.dircache.clear()  # not each file system does that above

    def _stored_size(self, path):
        """Returns None for a missing file. fsspec's exists() would take any error for that."""
        self._forget_listings()
        try:
            return self._files.info(path)["size"] or 0
        except FileNotFoundError:
            return None

    def _list(self, path):
        entries = self._files.ls(path, detail=True)
        if not entries and self._protocol == "ftp":
            self._files.info(path)  # raises for a missing directory, which vsftpd lists as empty
        for info in entries:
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
        # The Hub's client would download 5 MiB beyond each range, and drop them.
        options = {"cache_type": "none"} if self._protocol == "hf" else {}
        for start in range(0, size, READ_BYTES):
            end = min(start + READ_BYTES, size)
            data = self._files.cat_file(path, start=start, end=end, **options)
            self._channel.send(DATA, payload=data)

    def _delete(self, path):
        try:
            self._files.rm_file(path)
        except Exception:
            # FTP has one answer for a file that is protected, and one that is deleted already.
            if self._protocol == "ftp" and self._stored_size(path) is None:
                raise FileNotFoundError(path) from None
            raise

    def _upload_frames(self, path, size, **options):
        """Writes the frames up to COMMIT to a file, closes it, and returns the number of bytes.

        Uses no `with`, because s3fs 2026.9 commits a short file if that ends by an exception.
        """
        part_bytes = min(max(size // 32, PART_BYTES_MIN), PART_BYTES_USUAL_MAX)
        part_bytes = max(part_bytes, size // PARTS_MAX + MIB) // MIB * MIB
        self._upload = self._files.open(path, "wb", block_size=part_bytes, **options)
        written = 0
        while True:
            kind, _, _, data = self._channel.receive()
            if kind == COMMIT:
                break
            # s3fs sends all that it has as one part, and Cloudflare's R2 refuses unequal parts.
            while data:
                room = part_bytes - written % part_bytes
                piece, data = data[:room], data[room:]
                write_piece(self._upload, piece)
                written += len(piece)
        self._upload.close()
        return written

    def _check_size(self, path, written):
        """A store can report success although it has kept other bytes."""
        stored = self._stored_size(path)
        if stored is None:
            raise OSError("the file was written, but the store does not show it")
        if stored != written:
            with contextlib.suppress(Exception):
                self._files.rm_file(path)
            raise OSError(f"{written} bytes were written, but the store has kept {stored}")

    def _check_name_is_free(self, path, mode):
        if mode == WRITE_NEW and self._stored_size(path) is not None:
            raise FileExistsError("the file exists")

    def _write_and_commit(self, path, size, mode):
        """Without discard(), the bucket would keep an upload's parts, and charge for them."""
        self._undo = lambda: self._upload.discard()
        written = self._upload_frames(path, size, autocommit=False)
        self._check_name_is_free(path, mode)
        self._upload.commit()
        self._undo = None
        self._check_size(path, written)

    def _write_plainly(self, path, size, mode):
        """A checkpoint needs no atomic write, because its name contains its size."""
        with contextlib.suppress(Exception):  # the job's directory exists, or open() says why not
            self._files.mkdir(path.rpartition("/")[0], create_parents=False)
        if mode == WRITE_NOTE:  # another worker may be rewriting the note, or rely on it
            self._upload_frames(path, size)
            return
        self._undo = lambda: self._files.rm_file(path)
        self._check_size(path, self._upload_frames(path, size))
        self._undo = None

    def _move(self, source, target, mode):
        try:
            self._files.mv(source, target)
        except Exception:
            # WebDAV and some FTP servers move nothing onto an existing file. If the source is
            # missing, the move has happened, and the target is the only copy.
            both_exist = None not in (self._stored_size(source), self._stored_size(target))
            if mode != WRITE_REPLACING or not both_exist:
                raise
            self._files.rm_file(target)
            self._files.mv(source, target)

    def _write_and_move(self, path, size, mode):
        temporary = f"{path}.{os.urandom(4).hex()}.tmp"
        self._undo = lambda: self._files.rm_file(temporary)
        written = self._upload_frames(temporary, size)
        self._check_size(temporary, written)
        self._check_name_is_free(path, mode)
        self._undo = None  # a move that fails may have removed the old file
        try:
            self._move(temporary, path, mode)
        except Exception as error:
            raise OSError(f"{describe(error)[1]}. The complete file is '{temporary}'") from None
        self._check_size(path, written)

    def _write(self, path, size, mode):
        if self._has_commit:
            self._write_and_commit(path, size, mode)
        elif mode in (WRITE_NEW, WRITE_REPLACING):
            self._write_and_move(path, size, mode)
        else:
            self._write_plainly(path, size, mode)
        self._upload = None

    def _abort_upload(self):
        if self._undo is not None:
            with contextlib.suppress(Exception):
                self._undo()

    def _execute(self, kind, number, detail, url):
        if self._files is None:
            self._files = open_file_system(url)
            self._protocol = url.partition("://")[0]
            self._has_commit = url.startswith(URLS_WITH_COMMIT)
        self._forget_listings()
        path = self._files._strip_protocol(url)
        if kind == LIST:
            self._list(path)
        elif kind == READ:
            self._read(path, number)
        elif kind == WRITE:
            self._write(path, number, detail)
        else:
            self._delete(path)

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
