"""Finds patches of other libraries that are not in the table of _gradfold_startup/patches.py."""

import ast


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
