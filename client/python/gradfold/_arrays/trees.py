"""Trees of arrays, as frameworks make their gradients, and the names of their nodes.

A tree is a mapping, a list, a tuple, a named tuple or a pytree of JAX whose children are trees, or
else a leaf. None is a tree without leaves. `open_container()` is the only function that tells
containers from leaves. This module imports no framework.
"""

import collections
import itertools
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from types import NoneType
from typing import Any, NamedTuple, Protocol

import numpy as np

from gradfold._arrays.leaves import is_array, plain_library

Tree = Any
Path = tuple[Any, ...]  # the keys, field names and indices from the root to a leaf

_NAME_BYTES_MAX = 255
_NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9._-]")


# -- Containers -----------------------------------------------------------------------------------


class Builder(Protocol):
    """Makes a container from its children.

    A builder is part of a `Structure`, so it can be compared, hashed and pickled, and it keeps no
    leaf alive. The builders below are named tuples, because these are hashed quickly.
    """

    def __call__(self, children: dict[Any, Tree], /) -> Tree: ...


class Container(NamedTuple):
    """One level of a tree.

    Attributes:
        kind: A key of BUILDERS, or "other" for a container that only `rebuild` can make.
        rebuild: Makes a container of the same type from new children.
    """

    kind: str
    children: dict[Any, Tree]
    rebuild: Builder


class _SequenceBuilder(NamedTuple):
    container_type: Any

    def __call__(self, children: dict[Any, Tree]) -> Tree:
        if hasattr(self.container_type, "_fields"):
            return self.container_type(**children)
        return self.container_type(children.values())


class _MappingBuilder(NamedTuple):
    container_type: Any
    arguments: tuple[Any, ...] = ()  # come before the children, as the factory of a defaultdict

    def __call__(self, children: dict[Any, Tree]) -> Tree:
        """Returns a plain dict if the constructor does not take a dict of the children."""
        try:
            mapping = self.container_type(*self.arguments, children)
        except TypeError:
            return children
        return mapping if mapping.keys() == children.keys() else children


class _PytreeBuilder(NamedTuple):
    definition: Any

    def __call__(self, children: dict[Any, Tree]) -> Tree:
        return self.definition.unflatten(children.values())


BUILDERS: dict[str, Builder] = {
    "dict": dict,
    "list": _SequenceBuilder(list),
    "tuple": _SequenceBuilder(tuple),
}


def _open_pytree(tree: Tree) -> Container | None:
    if "jax" not in sys.modules:
        return None
    tree_util = sys.modules["jax"].tree_util
    pairs, definition = tree_util.tree_flatten_with_path(tree, lambda child: child is not tree)
    if tree_util.treedef_is_leaf(definition) and pairs:
        return None
    children = {tree_util.keystr(path).strip(".[]'"): child for path, child in pairs}
    return Container("other", children, _PytreeBuilder(definition))


def open_container(tree: Tree) -> Container | None:
    """Returns None for a leaf and for None. Do not change the children of the result."""
    if type(tree) is dict:
        return Container("dict", tree, dict)
    if type(tree) in (list, tuple):
        kind = type(tree).__name__
        return Container(kind, dict(enumerate(tree)), BUILDERS[kind])
    if tree is None or is_array(tree):
        return None
    if isinstance(tree, dict):
        arguments = (tree.default_factory,) if isinstance(tree, collections.defaultdict) else ()
        return Container("dict", dict(tree), _MappingBuilder(type(tree), arguments))
    if isinstance(tree, tuple) and hasattr(tree, "_fields"):
        return Container("other", dict(zip(tree._fields, tree)), _SequenceBuilder(type(tree)))
    if container := _open_pytree(tree):
        return container
    if isinstance(tree, Mapping):
        return Container("dict", dict(tree), _MappingBuilder(type(tree)))
    if isinstance(tree, (list, tuple)):
        return Container("other", dict(enumerate(tree)), _SequenceBuilder(type(tree)))
    return None


def are_leaves(values: Collection[Tree]) -> bool:
    """Returns True if all values are leaves. It asks `open_container()` once for each type."""
    types = set(map(type, values))
    if not types.isdisjoint((dict, list, tuple, NoneType)):
        return False
    if types <= {np.ndarray} or all(plain_library(value_type) for value_type in types):
        return True
    examples = {type(value): value for value in values}
    return not any(open_container(example) for example in examples.values())


def as_container(tree: Tree, argument: str) -> Tree:
    """Returns a container as it is, and any other iterable as a list.

    Raises:
        TypeError: The tree is a single leaf, which has no name.
    """
    if isinstance(tree, (dict, list, tuple)) or open_container(tree):
        return tree
    if hasattr(tree, "shape") or isinstance(tree, str) or not isinstance(tree, Iterable):
        raise TypeError(f"{argument} must be a dict or a list, not {type(tree).__name__}")
    return list(tree)


# -- Structures -----------------------------------------------------------------------------------


class Structure(NamedTuple):
    """A tree without its leaves. Equal structures have equal paths, so one can be a cache's key.

    Attributes:
        keys: The keys, field names or indices of the container's children.
        children: The structure of each child, or None for a leaf. Empty if all children are leaves.
        rebuild: Makes the container from new children.
    """

    keys: tuple[Any, ...]
    children: tuple[Structure | None, ...] = ()
    rebuild: Builder = dict


def _build_none(_: dict[Any, Tree]) -> None:
    return None


_STRUCTURE_OF_NONE = Structure((), (), _build_none)


def flatten(tree: Tree) -> tuple[list[Any], Structure | None]:
    """Returns the leaves of a tree in order, and its structure. A leaf has the structure None."""
    leaves: list[Any] = []
    return leaves, _flatten_into(leaves, tree)


def _flatten_into(leaves: list[Any], tree: Tree) -> Structure | None:
    if tree is None:
        return _STRUCTURE_OF_NONE
    container = open_container(tree)
    if container is None:
        leaves.append(tree)
        return None
    keys, children = tuple(container.children), container.children.values()
    if are_leaves(children):  # the usual case needs no call for each leaf
        leaves.extend(children)
        return Structure(keys, (), container.rebuild)
    structures = tuple([_flatten_into(leaves, child) for child in children])
    return Structure(keys, structures if any(structures) else (), container.rebuild)


def flatten_as(structure: Structure, tree: Tree) -> list[Any] | None:
    """Returns the leaves of a tree, or None if it has a different structure.

    To compare a nested tree with a known structure is faster than to make its structure anew.
    """
    leaves: list[Any] = []
    if not _flatten_as_into(leaves, structure, tree):
        return None
    return leaves if are_leaves(leaves) else None


def _flatten_as_into(leaves: list[Any], structure: Structure, tree: Tree) -> bool:
    keys, structures, rebuild = structure
    children = tree
    if type(tree) is not dict or rebuild is not dict:
        container = open_container(tree)
        if container is None or container.rebuild != rebuild:
            return tree is None and rebuild is _build_none
        children = container.children
    if tuple(children) != keys:
        return False
    if not structures:
        leaves += children.values()
        return True
    for child_structure, child in zip(structures, children.values()):
        if child_structure is None:
            leaves.append(child)
        elif not _flatten_as_into(leaves, child_structure, child):
            return False
    return True


def unflatten(structure: Structure | None, leaves: Iterable[Any]) -> Tree:
    """Returns the tree with this structure and these leaves."""
    if structure is not None and structure.rebuild is dict and not structure.children:
        return dict(zip(structure.keys, leaves))  # the usual case, without further calls
    return _unflatten_from(iter(leaves), structure)


def _unflatten_from(leaves: Iterator[Any], structure: Structure | None) -> Tree:
    if structure is None:
        return next(leaves)
    keys, structures, rebuild = structure
    children = leaves
    if structures:
        children = iter([_unflatten_from(leaves, child) for child in structures])
    by_key = dict(zip(keys, children))
    return by_key if rebuild is dict else rebuild(by_key)


def select(structure: Structure, is_kept: Iterator[bool]) -> Structure:
    """Removes leaves. A dict loses their keys, and other containers get None in their place.

    Args:
        is_kept: One value for each leaf, in the order of `flatten()`.
    """
    is_dict = structure.rebuild is dict or (
        isinstance(structure.rebuild, _MappingBuilder)
        and issubclass(structure.rebuild.container_type, dict)
    )
    children: dict[Any, Structure | None] = {}
    for key, child in itertools.zip_longest(structure.keys, structure.children):
        if child is not None:
            children[key] = select(child, is_kept)
        elif next(is_kept):
            children[key] = None
        elif not is_dict:
            children[key] = _STRUCTURE_OF_NONE
    structures = tuple(children.values())
    return Structure(tuple(children), structures if any(structures) else (), structure.rebuild)


def paths(structure: Structure | None, with_none: bool = False) -> list[Path]:
    """Returns the path of each leaf, in the order of `flatten()`.

    Args:
        with_none: True also returns the path of each None.
    """
    if structure is None or (with_none and structure == _STRUCTURE_OF_NONE):
        return [()]
    if not structure.children:
        return [(key,) for key in structure.keys]
    return [
        (key, *path)
        for key, child in zip(structure.keys, structure.children)
        for path in paths(child, with_none)
    ]


# -- Names of nodes -------------------------------------------------------------------------------


def is_node_id(structure: Structure, path: Path) -> bool:
    """Returns True for the path of `{3: array}`, whose key is the id of a node and not a name."""
    is_number = len(path) == 1 and isinstance(path[0], (int, np.integer))
    return is_number and not isinstance(structure.rebuild, _SequenceBuilder)


def path_text(path: Path) -> str:
    """Returns a path as a program would write it: "['layers'][0]"."""
    return "".join(f"[{key!r}]" for key in path)


def node_name(path: Path) -> str:
    """Returns the name of the node for a leaf. A valid name stays as it is.

    Dots join the keys, and replace slashes. Each byte of another character that a name cannot have
    becomes "_" and two hex digits. So ("dense/kernel:0",) becomes "dense.kernel_3a0".

    Raises:
        ValueError: The name is too long.
    """
    name = _NOT_IN_NAMES.sub(_escape, ".".join(map(str, path)))
    if len(name) > _NAME_BYTES_MAX:
        raise ValueError(
            f"cannot name a node for {path_text(path)}: the name would have {len(name)} "
            f"characters, and the limit is {_NAME_BYTES_MAX}"
        )
    return name


def _escape(match: re.Match[str]) -> str:
    if match[0] == "/":
        return "."
    return "".join(f"_{byte:02x}" for byte in match[0].encode())


def node_names(leaf_paths: Iterable[Path]) -> list[str]:
    """Returns the name of the node for each leaf.

    Raises:
        ValueError: Two leaves would get the same name, or a name is too long.
    """
    path_by_name: dict[str, Path] = {}
    for path in leaf_paths:
        name = node_name(path)
        if name in path_by_name:
            raise ValueError(
                f"cannot use both {path_text(path_by_name[name])} and {path_text(path)}: "
                f"each would be the node {name!r}. Rename one of them"
            )
        path_by_name[name] = path
    return list(path_by_name)
