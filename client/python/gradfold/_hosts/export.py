"""`gradfold export` on the starting machine: a host exports, and the result is fetched."""

import contextlib
import logging
import os
import tempfile
from pathlib import Path

from gradfold._hosts.controller import ask_all
from gradfold._hosts.follow import End
from gradfold._hosts.protocol import entries_from
from gradfold._hosts.record import Record
from gradfold._hosts.setup import Setup, size_of
from gradfold._hosts.ssh import HostError
from gradfold._util.files import fsync_path

logger = logging.getLogger("gradfold.hosts")


def export(run: Record, output: Path, options: list[str]) -> int:
    """Returns the exit status of the host's command. Raises HostError and OSError.

    Args:
        options: Further ones of `gradfold export`.
    """
    if os.path.lexists(output) and not (output.is_dir() and not any(output.iterdir())):
        raise HostError(
            f"cannot write '{output}': it exists. Delete it, or choose a different name"
        )
    answers = ask_all(run, lambda agent: End(0, **agent.call("last_attempt")))
    ends = {name: end for name, end in answers.items() if end.rank is not None}
    if not ends:
        raise HostError(f"cannot export job '{run.name}': no host that has trained answers")
    host = max(ends, key=lambda n: (ends[n].has_succeeded, ends[n].attempt, ends[n].rank == 0))
    logger.info("%s exports job '%s'", host, run.name)
    with contextlib.closing(Setup(run, host).connect()) as agent:
        answer = agent.call("export", name=output.name, options=options, run_options=run.options)
        for line in answer["output"].splitlines():
            logger.info("%s: %s", host, line.removeprefix("gradfold export: "))
        if answer["status"]:
            return int(answer["status"])
        files = {p: entry for p, entry in entries_from(answer["files"]).items() if not entry.link}
        agent.report_progress("fetched", size_of(files))
        agent.call("send_export", files=files)
        output.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".gradfold-", dir=output.parent) as folder:
            with agent.talking() as channel:
                for path, entry in files.items():
                    with channel.receiving(Path(folder, path), entry) as partial:
                        fsync_path(partial)
                        partial.replace(Path(folder, path))
            agent.result()
            fsync_path(Path(folder, output.name))
            Path(folder, output.name).rename(output)
        fsync_path(output.parent)
    logger.info("'%s' is now here (%.1f MB)", output, size_of(files) / 1e6)
    return 0
