"""Keeps the table of patches complete, and makes the last section of its page.

`PYTHONPATH=client/python python tests/lint/rules/patches.py` writes the page.
"""

import ast
import textwrap
from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs/design/clients.md"

_TITLE = "## Patches of other libraries\n"
_IF_MISSING = "If one of the following attributes does not exist in the installed version, gradfold"
_HEAD = """\
<!-- Made from client/python/_gradfold_startup/patches.py by tests/lint/rules/patches.py. -->

gradfold changes other libraries only under `gradfold worker`, after `make_elastic()`, in
`Steps.backward()`, and for the backend of `torch.distributed`. There it replaces some functions in
memory, and reads some private names. Any release of a library may rename these, so each feature
first checks its names. If one is missing, the error says whether the library is too old or too new.
The check finds a missing name, but not a changed meaning.

`Trainer()` stands for an instance of `Trainer`. Names that are *not checked* exist or matter only
in some versions or objects, or each class has them.
"""


def page():
    from _gradfold_startup import patches

    by_hand = PAGE.read_text("utf-8").partition(_TITLE)[0]
    return "\n".join([by_hand + _TITLE, _HEAD, *map(_section, patches.FEATURES)])


def _section(feature):
    text = feature.why
    if feature.loss:
        loss = feature.loss[0].lower() + feature.loss[1:]
        text += f" {_IF_MISSING} turns this feature off. In that case, {loss}."
    elif feature.needs:
        text += f" {_IF_MISSING} raises an error."
    title = feature.title[0].upper() + feature.title[1:]
    lines = [
        f"### {title}",
        "",
        textwrap.fill(text, 100),
        "",
        "| use | in | names |",
        "|---|---|---|",
    ]
    for use, names in (
        ("replaces", feature.replaces),
        ("reads", feature.reads),
        ("replaces, not checked", feature.may_replace),
        ("reads, not checked", feature.may_read),
    ):
        places = {}
        for name in names:
            place = ".".join(filter(None, (name.module, name.owner)))
            places.setdefault(place, []).append(f"`{name.attribute}`")
        lines += [f"| {use} | `{place}` | {', '.join(row)} |" for place, row in places.items()]
    return "\n".join(lines) + "\n"


def patches_by_hand(text):
    """Yields the lines that assign a local function to an attribute of an object other than self,
    or that assign anything to an attribute of an imported name."""
    tree = ast.parse(text)
    imported, functions = set(), set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            if "gradfold" not in (getattr(node, "module", None) or ""):
                imported |= {(alias.asname or alias.name).split(".")[0] for alias in node.names}
        elif isinstance(node, ast.FunctionDef):
            inner = [child for child in ast.walk(node) if isinstance(child, ast.FunctionDef)]
            functions |= {child.name for child in inner if child is not node}

    def is_function(value):
        if isinstance(value, ast.Call) and ast.unparse(value.func) == "staticmethod":
            return True
        return isinstance(value, ast.Lambda) or ast.unparse(value) in functions

    for node in ast.walk(tree):
        owners = []
        if isinstance(node, ast.Assign):
            owners = [target.value for target in node.targets if isinstance(target, ast.Attribute)]
            value = node.value
        elif isinstance(node, ast.Call) and ast.unparse(node.func) == "setattr":
            owners, value = node.args[:1], node.args[-1]
        for owner in owners:
            root = ast.unparse(owner).split(".")[0]
            if root in imported or (root != "self" and is_function(value)):
                yield node.lineno


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
