"""The ways in which a call names its nodes: a tree, (key, array) pairs, or a list of keys."""

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np

from gradfold._arrays import trees
from gradfold._arrays.trees import Structure, Tree
from gradfold._client.arrays import Key, unsigned

_KEY_TYPES = (str, int, np.integer)

_Flatten = Callable[[Tree], tuple[list[Any], Structure | None]]


def _build_pairs(children: dict[Any, Tree]) -> Tree:
    return list(children.items())


def structure_of_pairs(keys: Iterable[Key]) -> Structure:
    """Returns the structure of (key, array) pairs, whose keys may repeat."""
    return Structure(tuple(keys), rebuild=_build_pairs)


def has_pairs(structure: Structure) -> bool:
    return structure.rebuild is _build_pairs


def _is_pair(item: object) -> bool:
    return isinstance(item, (tuple, list)) and len(item) == 2 and isinstance(item[0], _KEY_TYPES)


def flatten_tensors(
    tensors: Tree, flatten: _Flatten = trees.flatten
) -> tuple[list[Any], Structure]:
    """Flattens the argument `tensors` of a push: a tree, or (key, array) pairs."""
    if type(tensors) is dict and trees.are_leaves(tensors.values()):  # the usual case
        return list(tensors.values()), Structure(tuple(tensors))
    tensors = trees.as_container(tensors, "tensors")
    if type(tensors) in (list, tuple) and all(_is_pair(item) for item in tensors):
        return [array for _, array in tensors], structure_of_pairs(key for key, _ in tensors)
    leaves, structure = flatten(tensors)
    assert structure is not None
    return leaves, structure


def flatten_into(into: Tree, flatten: _Flatten) -> tuple[list[Any] | None, Structure]:
    """Flattens the argument `into` of a pull. A list of keys has no leaves: it returns None."""
    into = trees.as_container(into, "into")
    if isinstance(into, (list, tuple)) and all(isinstance(item, _KEY_TYPES) for item in into):
        return None, Structure(tuple(dict.fromkeys(into)))
    leaves, structure = flatten(into)
    assert structure is not None
    return leaves, structure


def keys_of(structure: Structure) -> list[Key]:
    """Returns the id or the name of the node for each leaf."""
    paths = trees.paths(structure)
    is_id = [trees.is_node_id(structure, path) for path in paths]
    named = [path for path, path_is_id in zip(paths, is_id) if not path_is_id]
    names = iter(map(trees.node_name, named) if has_pairs(structure) else trees.node_names(named))
    return [
        unsigned("node", int(path[0]), 64) if path_is_id else next(names)
        for path, path_is_id in zip(paths, is_id)
    ]
