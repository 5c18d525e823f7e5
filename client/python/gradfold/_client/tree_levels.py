"""Flattens and rebuilds trees of a known structure, with no Python code for each container.

A model of Flax has a dict for each layer, so a call for each container costs about as much as a
call for each tensor. Here, all containers of one depth and type are opened or made together.
"""

import collections
import itertools
import operator
from collections.abc import Iterable, Iterator, Sequence
from types import NoneType
from typing import Any

from gradfold._client import bulk, trees
from gradfold._client.trees import Structure, Tree

_MAPPINGS = dict, collections.OrderedDict
_values_of = operator.methodcaller("values")
_concatenated = itertools.chain.from_iterable


def _is_plain(container_type: type) -> bool:
    """Returns False for a type that may run the program's code when it is opened or made."""
    if container_type.__bases__ == (tuple,) and hasattr(container_type, "_make"):  # a named tuple
        return vars(container_type).keys().isdisjoint(("__len__", "__iter__"))
    return container_type in (*_MAPPINGS, list, tuple, NoneType)


class _Containers:
    """The containers of one depth and type. None counts as a container without children."""

    def __init__(self, container_type: Any, structures: Sequence[Any]):
        self._type = container_type
        self._keys = [structure.keys for structure in structures]
        self._all_keys = list(_concatenated(self._keys))
        self._sizes = list(map(len, self._keys))

    def open(self, containers: Sequence[Any]) -> Iterable[Tree] | None:
        """Returns all children, or None if the containers are not like the known ones."""
        if set(map(type, containers)) != {self._type}:
            return None
        if self._type is NoneType:
            return ()
        if list(map(len, containers)) != self._sizes:
            return None
        if self._type not in _MAPPINGS:
            return _concatenated(containers)
        if list(_concatenated(containers)) != self._all_keys:
            return None
        return _concatenated(map(_values_of, containers))

    def make(self, children: Iterator[Tree]) -> list[Tree]:
        """Undoes `open()`. Takes only as many children as these containers have."""
        if self._type is NoneType:
            return [None] * len(self._sizes)
        if self._type in _MAPPINGS:
            return list(map(self._type, map(zip, self._keys, itertools.repeat(children))))
        items = map(itertools.islice, itertools.repeat(children), self._sizes)
        if self._type is list:
            return list(map(list, items))
        return list(map(tuple.__new__, itertools.repeat(self._type), items))


class _Level:
    """The containers and leaves of one depth.

    Attributes:
        containers: For each of `groups`, or None for the group of the leaves.
        next_structures: Those of the next depth, in the order in which the groups are opened.
    """

    def __init__(self, structures: list[Structure | None]):
        self.groups = bulk.Groups(None if s is None else trees.type_of(s) for s in structures)
        self.containers: list[_Containers | None] = []
        self.next_structures: list[Structure | None] = []
        self.leaf_count = len(self.groups.places.get(None, ()))
        for container_type, members in zip(self.groups.places, self.groups.split(structures)):
            if container_type is None:
                self.containers.append(None)
                continue
            self.containers.append(_Containers(container_type, members))
            for member in members:
                self.next_structures += member.children or [None] * len(member.keys)


class Levels:
    """Does what `trees.flatten()` and `trees.unflatten()` do, for one structure."""

    def __init__(self, structure: Structure, levels: list[_Level]):
        self._levels = levels
        level_order = self._leaves_by_level(trees.unflatten(structure, itertools.count()))
        assert level_order is not None
        self._level_order = level_order
        self._tree_order = sorted(range(len(level_order)), key=level_order.__getitem__)

    def _leaves_by_level(self, tree: Tree) -> list[Any] | None:
        leaves: list[Any] = []
        subtrees = [tree]
        for level in self._levels:
            groups, subtrees = level.groups.split(subtrees), []
            for containers, members in zip(level.containers, groups):
                if containers is None:
                    leaves += members
                elif (children := containers.open(members)) is not None:
                    subtrees += children
                else:
                    return None
        return leaves

    def flatten(self, tree: Tree) -> list[Any] | None:
        """Returns the leaves, or None if the tree has a different structure."""
        leaves = self._leaves_by_level(tree)
        if leaves is None or not trees.are_leaves(leaves):
            return None
        return list(map(leaves.__getitem__, self._tree_order))

    def unflatten(self, leaves: Sequence[Any]) -> Tree:
        by_level = list(map(leaves.__getitem__, self._level_order))
        subtrees: Sequence[Tree] = ()
        for level in reversed(self._levels):
            first_leaf, children = len(by_level) - level.leaf_count, iter(subtrees)
            groups = [
                by_level[first_leaf:] if containers is None else containers.make(children)
                for containers in level.containers
            ]
            subtrees = level.groups.join(groups)
            del by_level[first_leaf:]
        return subtrees[0]


def levels_of(structure: Structure) -> Levels | None:
    """Returns None if the structure has a container of another library or of the program."""
    levels = [_Level([structure])]
    while levels[-1].next_structures:
        levels.append(_Level(levels[-1].next_structures))
    types = filter(None, _concatenated(level.groups.places for level in levels))
    return Levels(structure, levels) if all(map(_is_plain, types)) else None
