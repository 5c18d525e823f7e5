"""Trees of arrays, as frameworks make their gradients, and the names of their nodes.

A tree is a mapping, a list, a tuple or a named tuple of trees, or else a leaf. None is a tree
without leaves. This module imports no framework: it uses the protocols that their arrays have.
"""

import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

Tree = Any
Path = tuple[Any, ...]  # the keys, field names and indices from the root to a leaf

_NAME_BYTES_MAX = 255
_NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9._-]")


class Structure(NamedTuple):
    """A tree without its leaves. Equal structures have equal paths, so one can be a cache's key.

    Attributes:
        kind: The type of the container.
        keys: The keys, field names or indices of its children.
        children: The structure of each child, or None for a leaf. Empty if all children are leaves.
    """

    kind: Any
    keys: tuple[Any, ...]
    children: tuple["Structure | None", ...] = ()


def as_container(tree: Tree, argument: str) -> Tree:
    """Returns a mapping, a list or a tuple as it is, and another iterable as a list.

    Raises:
        TypeError: The tree is a single leaf, which has no name.
    """
    if isinstance(tree, (Mapping, list, tuple)):
        return tree
    if hasattr(tree, "shape") or isinstance(tree, str) or not isinstance(tree, Iterable):
        raise TypeError(f"{argument} must be a dict or a list, not {type(tree).__name__}")
    return list(tree)


def flatten(tree: Tree) -> tuple[list[Any], Structure | None]:
    """Returns the leaves of a tree, in its order, and its structure. That of a leaf is None."""
    leaves: list[Any] = []
    return leaves, _flatten_into(leaves, tree)


def _flatten_into(leaves: list[Any], tree: Tree) -> Structure | None:
    children: Iterable[Tree]
    if isinstance(tree, Mapping):
        keys, children = tuple(tree), list(tree.values())
    elif isinstance(tree, (list, tuple)):
        keys, children = tuple(getattr(tree, "_fields", range(len(tree)))), tree
    elif tree is None:
        keys, children = (), ()
    else:
        leaves.append(tree)
        return None
    if set(map(type, children)) <= {np.ndarray}:  # the usual case needs no call for each leaf
        leaves.extend(children)
        return Structure(type(tree), keys)
    structures = tuple([_flatten_into(leaves, child) for child in children])
    return Structure(type(tree), keys, structures if any(structures) else ())


def unflatten(structure: Structure | None, leaves: Iterable[Any]) -> Tree:
    """Returns the tree with this structure and these leaves."""
    return _unflatten_from(iter(leaves), structure)


def _unflatten_from(leaves: Iterator[Any], structure: Structure | None) -> Tree:
    if structure is None:
        return next(leaves)
    kind, keys, structures = structure
    children = leaves
    if structures:
        children = iter([_unflatten_from(leaves, child) for child in structures])
    by_key = dict(zip(keys, children))
    if kind is dict:
        return by_key
    if kind is type(None):
        return None
    if hasattr(kind, "_fields"):
        return kind(*by_key.values())
    if issubclass(kind, (list, tuple)):
        return kind(by_key.values())
    try:
        return kind(by_key)
    except TypeError:  # a mapping that cannot be made from a dict, such as a defaultdict
        return by_key


def paths(structure: Structure | None) -> list[Path]:
    """Returns the path of each leaf, in the order of `flatten()`."""
    if structure is None:
        return [()]
    if not structure.children:
        return [(key,) for key in structure.keys]
    return [
        (key, *path)
        for key, child in zip(structure.keys, structure.children)
        for path in paths(child)
    ]


def is_node_id(structure: Structure, path: Path) -> bool:
    """Returns True for the path of `{3: array}`, whose key is the id of a node and not a name."""
    is_number = len(path) == 1 and isinstance(path[0], (int, np.integer))
    return is_number and not issubclass(structure.kind, (list, tuple))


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


# -- Leaves ---------------------------------------------------------------------------------------


class Bfloat16(NamedTuple):
    """The bfloat16 of a program. NumPy has none, so gradfold keeps the bits in uint16 arrays.

    Attributes:
        dtype: The NumPy dtype of ml_dtypes, which JAX uses. None for other libraries.
        module: Otherwise the name of the library's module, such as "torch" or "mlx.core".
    """

    dtype: "np.dtype[Any] | None"  # NumPy 1.21 cannot evaluate the subscript
    module: str = ""

    @property
    def own_dtype(self) -> Any:
        return sys.modules[self.module].bfloat16 if self.dtype is None else self.dtype

    def from_bits(self, bits: Any) -> Any:
        """Returns an array of the program's library with these bits."""
        if self.dtype is not None:
            return bits.view(self.dtype)
        library = sys.modules[self.module]
        if not bits.flags.writeable:  # PyTorch has no read-only tensors
            bits = bits.copy()
        return library.asarray(bits.view(np.int16)).view(library.bfloat16)


def bfloat16_of(dtype: object) -> Bfloat16 | None:
    """Returns None unless the dtype of an array is the bfloat16 of some library."""
    if isinstance(dtype, np.dtype):
        return Bfloat16(dtype) if dtype.itemsize == 2 and dtype.name == "bfloat16" else None
    module = type(dtype).__module__
    bfloat16 = getattr(sys.modules.get(module), "bfloat16", None)
    return Bfloat16(None, module) if bfloat16 is not None and dtype == bfloat16 else None


def to_numpy(leaf: Any) -> tuple[NDArray[Any], Bfloat16 | None]:
    """Returns a leaf as a C-contiguous array. Copies it only if its memory is not in that order.

    Args:
        leaf: A number, or an object with `__array__`, the buffer protocol or `__dlpack__`.

    Returns:
        The array, and the kind of bfloat16 if the leaf has one. The array then has the bits.
    """
    if getattr(leaf, "requires_grad", False):  # PyTorch refuses to export such a tensor
        leaf = leaf.detach()
    bfloat16 = bfloat16_of(getattr(leaf, "dtype", None))
    if bfloat16 is not None and bfloat16.dtype is None:  # no protocol brings bfloat16 to NumPy
        leaf = leaf.view(sys.modules[bfloat16.module].int16)
    if hasattr(leaf, "__dlpack__") and not hasattr(leaf, "__array__"):
        try:
            leaf = memoryview(leaf)
        except TypeError:
            leaf = np.from_dlpack(leaf)
    array = np.asarray(leaf, order="C")
    bfloat16 = bfloat16 or bfloat16_of(array.dtype)
    return (array if bfloat16 is None else array.view(np.uint16)), bfloat16
