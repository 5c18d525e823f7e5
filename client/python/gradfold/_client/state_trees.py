"""The state and the gradients of an elastic loop, as lists of NumPy arrays.

A tree is a mapping, a list, a tuple or a pytree of JAX. The *outline* of a state tells in JSON how
its arrays form the trees, and holds what is no array. So a checkpoint can have parts that the state
of a new worker still lacks, such as the moments of Adam.
"""

import copy
import functools
import inspect
import json
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold._client import leaves
from gradfold._client.leaves import LeafType
from gradfold._client.trees import Path, Tree, path_text

Outline = list[Any]  # its kind, and then what that kind needs


class Container(NamedTuple):
    """One level of a tree.

    Attributes:
        kind: "dict", "list" and "tuple" can be made from an outline alone, and "other" cannot.
        rebuild: Makes a container of the same type from new children.
    """

    kind: str
    children: dict[Any, Tree]
    rebuild: Callable[[dict[Any, Tree]], Tree]


_BUILDERS: dict[str, Callable[[dict[Any, Tree]], Tree]] = {
    "dict": dict,
    "list": lambda children: list(children.values()),
    "tuple": lambda children: tuple(children.values()),
}


def _dict_like(old: dict[Any, Tree], children: dict[Any, Tree]) -> dict[Any, Tree]:
    new = copy.copy(old)  # keeps the type, and the factory of a defaultdict
    new.clear()
    for key, child in children.items():
        new[key] = child
    return new


def _open_pytree(tree: Tree) -> Container | None:
    if "jax" not in sys.modules:
        return None
    tree_util = sys.modules["jax"].tree_util
    pairs, structure = tree_util.tree_flatten_with_path(tree, lambda child: child is not tree)
    if tree_util.treedef_is_leaf(structure) and pairs:
        return None
    children = {tree_util.keystr(path).strip(".[]'"): child for path, child in pairs}
    return Container("other", children, lambda new: structure.unflatten(new.values()))


def open_container(tree: Tree) -> Container | None:
    """Returns None if the tree is a leaf."""
    if tree is None:
        return None
    if isinstance(tree, dict):
        return Container("dict", dict(tree), lambda new: _dict_like(tree, new))
    if type(tree) in (list, tuple):
        kind = type(tree).__name__
        return Container(kind, dict(enumerate(tree)), _BUILDERS[kind])
    if isinstance(tree, tuple) and hasattr(tree, "_fields"):
        return Container("other", dict(zip(tree._fields, tree)), lambda new: type(tree)(**new))
    if container := _open_pytree(tree):
        return container
    if isinstance(tree, Mapping):
        return Container("dict", dict(tree), type(tree))
    return None


# -- Gradients ------------------------------------------------------------------------------------


def leaves_by_path(tree: Tree, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yields each leaf with its path. None is a leaf here."""
    container = None if isinstance(tree, np.ndarray) else open_container(tree)
    if container is None:
        yield path, tree
        return
    for key, child in container.children.items():
        yield from leaves_by_path(child, (*path, key))


def rebuilder(tree: Tree) -> Callable[[Iterator[Any]], Tree]:
    """Returns a function that makes a tree like this one from leaves. Each None stays."""
    if tree is None:
        return lambda _: None
    container = open_container(tree)
    if container is None:
        return next
    children = {key: rebuilder(child) for key, child in container.children.items()}
    rebuild = container.rebuild
    return lambda new: rebuild({key: child(new) for key, child in children.items()})


# -- The state ------------------------------------------------------------------------------------


class _Holder(NamedTuple):
    """An object that stays, and whose content is read and written as a tree."""

    read: Callable[[], Tree]
    write: Callable[[Tree], object]


def _open_holder(tree: Any) -> _Holder | None:
    if hasattr(tree, "load_state_dict"):
        return _Holder(tree.state_dict, tree.load_state_dict)
    nnx: Any = sys.modules.get("flax.nnx")
    if nnx and isinstance(tree, getattr(nnx, "Pytree", None) or nnx.Object):
        return _Holder(lambda: nnx.state(tree), lambda new: nnx.update(tree, new))
    if leaves.is_instance(tree, "mlx.nn", "Module"):
        return _Holder(tree.parameters, tree.update)
    if leaves.is_instance(tree, "mlx.optimizers", "Optimizer"):
        return _Holder(lambda: tree.state, lambda new: setattr(tree, "state", new))
    return None


def _is_function(tree: Any) -> bool:
    """Other objects that can be called may be models, with weights of their own."""
    is_wrapper = callable(tree) and inspect.isroutine(inspect.unwrap(tree))
    is_compiled = type(tree).__name__ in ("ufunc", "nb_func")  # of NumPy and JAX; of MLX
    return is_wrapper or is_compiled or isinstance(tree, (type, functools.partial))


class SavedState:
    """The arrays and the outline of a state, as they are now.

    Attributes:
        arrays: By name: the keys of the path, with dots. They may share memory with the state.
        are_bfloat16: The names of the arrays that have the bits of bfloat16.

    Raises:
        TypeError: The state has something that cannot be saved.
    """

    def __init__(self, state: dict[Any, Tree]):
        self.arrays: dict[str, NDArray[Any]] = {}
        self.are_bfloat16: set[str] = set()
        self.outline = json.dumps(self._add(state, ()), separators=(",", ":"))

    def _add(self, tree: Tree, path: Path) -> Outline:
        if converted := leaves.to_numpy(tree):
            return self._add_array(*converted, path)
        if tree is None or isinstance(tree, (str, int)):
            return ["plain", tree]
        if holder := _open_holder(tree):
            return self._add(holder.read(), path)
        if container := open_container(tree):
            if not all(
                key is None or isinstance(key, (str, int, float)) for key in container.children
            ):
                raise TypeError(
                    f"cannot save state{path_text(path)}: keys must be texts or numbers"
                )
            children = container.children.items()
            return [
                container.kind,
                [[key, self._add(tree, (*path, key))] for key, tree in children],
            ]
        if _is_function(tree):  # such as Equinox's activations
            return ["function"]
        raise TypeError(
            f"cannot save state{path_text(path)}, a {type(tree).__name__}: the state can have "
            "arrays, numbers, texts, trees of these, and objects with load_state_dict()"
        )

    def _add_array(self, array: NDArray[Any], leaf_type: LeafType, path: Path) -> Outline:
        if array.dtype.hasobject or array.dtype.names or array.dtype.kind == "T":
            raise TypeError(f"cannot save state{path_text(path)}: it has the dtype {array.dtype}")
        name = ".".join(map(str, path)).replace("\0", "?")
        while name in self.arrays:
            name += "'"
        self.arrays[name] = np.asarray(array, order="C")
        if leaf_type.detail == "bfloat16":
            self.are_bfloat16.add(name)
        return ["array", name, *leaf_type]


class _Filled(NamedTuple):
    """An array of the program that has got the array `name` of the checkpoint."""

    memory: range
    leaf: Any
    name: str
    leaf_type: LeafType


class StateLoader:
    """Writes what a `SavedState` had to a state.

    Args:
        arrays: They are only read, and are not kept.
    """

    def __init__(self, arrays: dict[str, NDArray[Any]]):
        self._arrays = arrays
        self._filled: list[_Filled] = []

    def load(self, state: dict[Any, Tree], outline: str) -> None:
        """Raises ValueError if the outline has a tree that cannot be made from the state."""
        new = self._restore(state, json.loads(outline), ())
        state.clear()
        state.update(new)

    def _restore(self, old: Tree, outline: Outline, path: Path) -> Tree:
        kind = outline[0]
        if kind == "array":
            return self._restore_array(old, outline[1], LeafType(*outline[2:]))
        if kind == "plain":
            return outline[1]
        if kind == "function":
            return old
        if holder := _open_holder(old):
            holder.write(self._restore(holder.read(), outline, path))
            return old
        container = open_container(old)
        children = container.children if container else {}
        keys = [key for key, _ in outline[1]]
        if container and container.kind == kind and (kind != "other" or keys == list(children)):
            rebuild = container.rebuild
        elif kind in _BUILDERS:
            rebuild = _BUILDERS[kind]
        else:
            raise ValueError(
                f"cannot load state{path_text(path)}: the checkpoint has a tree with the keys "
                f"{keys}, and this worker has {list(children) or 'none'}. Only dicts, lists and "
                "tuples can appear or grow after the start"
            )
        restored = dict.fromkeys(keys)
        # A model comes before a copy of it that shares its memory, and so keeps that memory.
        for key, child in sorted(
            outline[1], key=lambda pair: not _open_holder(children.get(pair[0]))
        ):
            restored[key] = self._restore(children.get(key), child, (*path, key))
        return rebuild(restored)

    def _new(self, name: str, leaf_type: LeafType, old: Any) -> Any:
        return leaves.from_numpy(self._arrays[name].copy(), leaf_type, beside=old)

    def _restore_array(self, old: Any, name: str, leaf_type: LeafType) -> Any:
        """Arrays that share memory at the start, such as weights and their average, may have parted
        in the checkpoint. The first one then keeps the memory."""
        value = self._new(name, leaf_type, old)
        if not leaves.fill(old, value):
            return value
        memory = leaves.memory_range(old)
        spoiled = [
            other
            for other in self._filled
            if other.memory.start < memory.stop
            and memory.start < other.memory.stop
            and _bytes_of(other.leaf) != self._arrays[other.name].tobytes()
        ]
        for other in spoiled:
            leaves.fill(other.leaf, self._new(other.name, other.leaf_type, other.leaf))
        if spoiled:
            return value
        self._filled.append(_Filled(memory, old, name, leaf_type))
        return old


def _bytes_of(leaf: Any) -> bytes:
    converted = leaves.to_numpy(leaf)
    assert converted is not None
    return converted[0].tobytes()


def top_keys(outline: str) -> list[Any]:
    """Returns the keys that the state had."""
    return [key for key, _ in json.loads(outline)[1]]
