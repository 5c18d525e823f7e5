"""The public header defines the version. Files that cannot read a C header have a copy."""

import re

HEADER = "include/gradfold/types.h"
COPIES = (
    "client/python/gradfold/_version.py",
    "deploy/kubernetes/kustomization.yaml",
)


def version_copies(sources):
    by_path = {s.path: s for s in sources}
    if HEADER not in by_path:
        return
    version = ".".join(re.findall(r"#define GF_VERSION_\w+ (\d+)", by_path[HEADER].text))
    for path in COPIES:
        if not re.search(
            rf'(VERSION = "|gradfoldd:|newTag: ){re.escape(version)}\b', by_path[path].text
        ):
            yield by_path[path].at(
                1, "version", f"not version {version}: use deploy/packaging/release"
            )
