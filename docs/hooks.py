"""MkDocs hooks that take content from the repository, so that no page has to copy it.

    <!-- help: PROGRAM -->     the help of a program and of its commands
    <!-- source: PATH -->      a source file

A link that leaves docs/ leads to a generated page that shows the file or directory.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, InclusionLevel

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
LINK = re.compile(r"\]\((?!https?:)([^)\s#]+)(#[^)\s]*)?\)")
DIRECTIVE = re.compile(r"^<!-- (\w+): (.+) -->$", re.M)


def help_texts(program):
    path = os.pathsep.join([os.environ.get("GRADFOLD_BIN", ""), *os.get_exec_path()])
    found = shutil.which(program, path=path.lstrip(os.pathsep))
    if found is None:
        raise PluginError(f"cannot find '{program}' in PATH: run `pip install -e .`")
    return subprocess.check_output([ROOT / "deploy/packaging/manual", "markdown", found], text=True)


def source(name):
    path = ROOT / name
    if path.is_dir():
        return "\n".join(f"- `{child.name}`" for child in sorted(path.iterdir()))
    return f"````{path.suffix[1:] or 'text'}\n{path.read_text('utf-8')}````"


def expand(directive):
    handlers = {"help": help_texts, "source": source}
    return handlers[directive[1]](directive[2])


def redirect_links(markdown, directory, files, config):
    def redirect(link):
        target = (directory / link[1]).resolve()
        if target.is_relative_to(DOCS) or not target.exists():
            return link[0]  # MkDocs checks the link
        name = target.relative_to(ROOT)
        uri = f"source/{name}.md"
        if uri not in files.src_uris:
            content = f"---\nsearch: {{exclude: true}}\n---\n# `{name}`\n\n{source(name)}"
            files.append(
                File.generated(config, uri, content=content, inclusion=InclusionLevel.NOT_IN_NAV)
            )
        return f"]({os.path.relpath(DOCS / uri, directory)})"

    return LINK.sub(redirect, markdown)


def on_files(files, config):
    for file in files.documentation_pages():
        markdown = DIRECTIVE.sub(expand, file.content_string)
        file.content_string = redirect_links(markdown, (DOCS / file.src_uri).parent, files, config)
    return files
