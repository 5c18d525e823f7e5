"""Arrays of NumPy, PyTorch, JAX and MLX as NumPy arrays with the same bytes, and back.

This module imports no framework. A program that has an array of one has imported it.
"""

import functools
import inspect
import sys
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

_DEVICES_WITH_STORAGES = ("cuda", "mps", "xpu")  # the storage of a lazy device says nothing

# A subclass that replaces one of these may have a value that is not its memory.
_OF_NDARRAY = "shape dtype nbytes base __buffer__".split()
_OF_TENSOR = "shape dtype is_cpu detach cpu numpy __torch_function__ __torch_dispatch__".split()


class LeafType(NamedTuple):
    """What is needed to make an array of the program from its bytes.

    Attributes:
        library: "numpy", "scalar" (of NumPy), "number" (of Python), "torch", "jax", "weak" (an
            array of JAX with a weak type), "key" (of JAX's random numbers) or "mlx".
        detail: The name of a dtype that NumPy lacks, such as "bfloat16". The NumPy array then has
            the bits as unsigned integers. For a key, the name of its generator.
    """

    library: str
    detail: str = ""


_OF_TORCH = LeafType("torch")


def is_instance(leaf: object, module: str, name: str) -> bool:
    """Like isinstance(), for a class of a module that the program may not have imported."""
    return isinstance(leaf, getattr(sys.modules.get(module), name, ()))


def is_array(leaf: object) -> bool:
    """Returns True for an array of NumPy, PyTorch, JAX or MLX."""
    return (
        isinstance(leaf, np.ndarray)
        or is_instance(leaf, "torch", "Tensor")
        or is_instance(leaf, "jax", "Array")
        or is_instance(leaf, "mlx.core", "array")
    )


def _inherits(leaf_type: type, base: type, names: list[str]) -> bool:
    return issubclass(leaf_type, base) and all(
        inspect.getattr_static(leaf_type, name, None) is inspect.getattr_static(base, name, None)
        for name in names
    )


@functools.lru_cache(maxsize=64)
def plain_library(leaf_type: type) -> str | None:
    """Returns "numpy" or "torch" for a type of arrays whose memory contains their values."""
    torch, masked = sys.modules.get("torch"), sys.modules.get("numpy.ma")
    if masked is not None and issubclass(leaf_type, masked.MaskedArray):
        return None
    if _inherits(leaf_type, np.ndarray, _OF_NDARRAY):
        return "numpy"
    if torch is None:
        return None
    base = torch.nn.Parameter if issubclass(leaf_type, torch.nn.Parameter) else torch.Tensor
    return "torch" if _inherits(leaf_type, base, _OF_TENSOR) else None


def is_plain_tensor(leaf: Any) -> bool:
    """Returns True for a dense tensor of PyTorch whose type has a `plain_library()`."""
    leaf_type: type = type(leaf)
    return plain_library(leaf_type) == "torch" and leaf.layout is sys.modules["torch"].strided


def refuse_masked(leaf: object, what: str) -> None:
    """The bytes of a masked array include the values that its mask hides."""
    if is_instance(leaf, "numpy.ma", "MaskedArray"):
        raise TypeError(
            f"{what}: the array is masked, and its mask would be ignored. Use a plain array, such "
            "as array.filled(0)"
        )


def library_of_bfloat16(dtype: Any) -> str | None:
    """Returns the `LeafType.library` whose bfloat16 this dtype is, or None for a different dtype.

    The bfloat16 of ml_dtypes, which JAX uses, is a dtype for arrays of NumPy.
    """
    if isinstance(dtype, (type, np.dtype)):
        dtype = np.dtype(dtype)
        return "numpy" if dtype.itemsize == 2 and dtype.name == "bfloat16" else None
    for library, module, name in ("torch", "torch", "dtype"), ("mlx", "mlx.core", "Dtype"):
        if is_instance(dtype, module, name) and dtype == sys.modules[module].bfloat16:
            return library
    return None


def _with_plain_dtype(array: NDArray[Any], library: str) -> tuple[NDArray[Any], LeafType]:
    if array.dtype.type.__module__.startswith("ml_dtypes"):
        return array.view(f"u{array.itemsize}"), LeafType(library, array.dtype.name)
    return array, LeafType(library)


def is_sparse(leaf: Any) -> bool:
    """Returns True for a sparse tensor of PyTorch."""
    return is_instance(leaf, "torch", "Tensor") and leaf.layout != sys.modules["torch"].strided


def refuse_sparse(leaf: object, what: str) -> None:
    """For the leaf of a node that is no table."""
    if is_sparse(leaf):
        raise TypeError(
            f"{what}: the tensor is sparse, and only a table takes sparse tensors. Create the job "
            "with `initial` and Node(name, shape, rows=...). Or use to_dense(), or the "
            "torch.distributed backend, which has a sparse all_reduce"
        )


def is_freed(leaf: Any) -> bool:
    """Returns True for a tensor of PyTorch whose storage is too small for its elements.

    FSDP and offloading libraries free a tensor with `untyped_storage().resize_(0)`. PyTorch then
    reads and writes memory that is not the tensor's, without an error.
    """
    if not is_instance(leaf, "torch", "Tensor"):
        return False
    if leaf.is_cpu and is_plain_tensor(leaf) and leaf.is_contiguous():  # the usual case
        size = leaf.nbytes
        end = leaf.storage_offset() * leaf.itemsize + size
        return bool(size > 0 and end > leaf.untyped_storage().nbytes())
    if leaf.is_sparse:
        return is_freed(leaf._indices()) or is_freed(leaf._values())
    if is_sparse(leaf):
        return not leaf.is_mkldnn and is_freed(leaf.values())
    if leaf.numel() == 0 or not (leaf.is_cpu or leaf.device.type in _DEVICES_WITH_STORAGES):
        return False
    last = leaf.storage_offset()
    for size, stride in zip(leaf.shape, leaf.stride()):
        last += (size - 1) * stride
    return bool((last + 1) * leaf.element_size() > leaf.untyped_storage().nbytes())


def refuse_freed(leaf: object, what: str) -> None:
    if is_freed(leaf):
        raise TypeError(
            f"{what}: the tensor's storage was freed or shrunk, as FSDP and offloading do. Use the "
            "tensor while it has its memory, or a clone() from that time"
        )


def dense(leaf: Any) -> Any:
    """Returns a sparse tensor of PyTorch as a dense one, and anything else as it is."""
    if not is_sparse(leaf):
        return leaf
    refuse_freed(leaf, "cannot read a sparse tensor")
    return leaf.to_dense()


def _from_torch(tensor: Any) -> tuple[NDArray[Any], LeafType]:
    torch = sys.modules["torch"]
    if tensor.layout != torch.strided:
        raise TypeError("the tensor is sparse: use to_dense()")
    if tensor.is_quantized or tensor.is_meta:
        raise TypeError(f"the tensor is {'quantized' if tensor.is_quantized else 'without data'}")
    refuse_freed(tensor, "cannot read a tensor")
    if type(tensor) is not torch.Tensor:  # `force` would not call the methods of a subclass
        tensor = tensor.detach().cpu().resolve_conj().resolve_neg()
    try:
        # Without `force`, a ZeroTensor is refused. That is the gradient of torch.sgn().
        return tensor.numpy(force=True), _OF_TORCH
    except TypeError:
        tensor = tensor.detach().cpu().resolve_conj().resolve_neg()
        bits = tensor.view({1: torch.int8, 2: torch.int16, 4: torch.int32}[tensor.element_size()])
        name = str(tensor.dtype).removeprefix("torch.")
        return bits.numpy(force=True).view(f"u{tensor.element_size()}"), LeafType("torch", name)


def to_numpy(leaf: Any) -> tuple[NDArray[Any], LeafType] | None:
    """Returns the bytes and the type of an array or a number, or None for anything else.

    The array may share its memory with the leaf, and need not be contiguous.
    """
    if isinstance(leaf, np.ndarray):
        return _with_plain_dtype(np.asarray(leaf), "numpy")
    if isinstance(leaf, np.generic):
        return _with_plain_dtype(np.asarray(leaf), "scalar")
    if type(leaf) in (bool, float, complex) or (type(leaf) is int and abs(leaf) < 2**63):
        return np.asarray(leaf), LeafType("number")
    if is_instance(leaf, "torch", "Tensor"):
        return _from_torch(leaf)
    if is_instance(leaf, "mlx.core", "array"):
        mlx = sys.modules["mlx.core"]
        if leaf.dtype == mlx.bfloat16:
            return np.asarray(leaf.view(mlx.uint16)), LeafType("mlx", "bfloat16")
        return np.asarray(leaf), LeafType("mlx")
    if is_instance(leaf, "jax", "Array"):
        jax = sys.modules["jax"]
        if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            generator = str(jax.random.key_impl(leaf))
            return np.asarray(jax.random.key_data(leaf)), LeafType("key", generator)
        return _with_plain_dtype(np.asarray(leaf), "weak" if leaf.weak_type else "jax")
    return None


def any_to_numpy(leaf: Any) -> tuple[NDArray[Any], LeafType]:
    """Like `to_numpy()`, and also takes an object with `__array__`, a buffer or `__dlpack__`.

    Such an object gets the type of a NumPy array, because no protocol leads back to its own type.
    """
    if converted := to_numpy(leaf):
        return converted
    if hasattr(leaf, "__dlpack__") and not hasattr(leaf, "__array__"):
        try:
            leaf = memoryview(leaf)
        except TypeError:
            leaf = np.from_dlpack(leaf)
    return _with_plain_dtype(np.asarray(leaf), "numpy")


def _library(name: str) -> Any:
    if name not in sys.modules:
        raise TypeError(f"the checkpoint has arrays of {name}, which this program does not use")
    return sys.modules[name]


def torch_dtype(name: str) -> Any:
    """The name may be from a checkpoint. For some names, getattr() would import a module."""
    torch = _library("torch")
    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype):
        raise TypeError(f"PyTorch has no dtype '{name}'")
    return dtype


def jax_has(dtype: Any) -> bool:
    """Returns False for a dtype of 64 bits, unless the program has enabled these in JAX."""
    return bool(_library("jax").dtypes.canonicalize_dtype(dtype) == dtype)


def from_numpy(array: NDArray[Any], leaf_type: LeafType, beside: Any = None) -> Any:
    """Undoes `to_numpy()`. The result may keep the array.

    Args:
        beside: If this is a tensor of PyTorch, a tensor is made on its device.
    """
    library, detail = leaf_type
    if library == "torch":
        torch = _library("torch")
        if not array.flags.writeable:  # PyTorch has no read-only tensors
            array = array.copy()
        tensor = torch.from_numpy(array.view(f"i{array.itemsize}") if detail else array)
        if detail:
            tensor = tensor.view(torch_dtype(detail))
        return tensor.to(beside.device) if isinstance(beside, torch.Tensor) else tensor
    if library == "mlx":
        mlx = _library("mlx.core")
        if array.dtype == np.float64:  # MLX 0.32 would make float32 of it
            return mlx.array(array, mlx.float64)
        return mlx.array(array).view(mlx.bfloat16) if detail else mlx.array(array)
    if library == "key":
        return _library("jax").random.wrap_key_data(array, impl=detail)
    if detail:
        array = array.view(getattr(_library("ml_dtypes"), detail))
    if library in ("jax", "weak"):
        jnp = _library("jax").numpy
        zero = np.zeros((), array.dtype).item()  # only a Python number gives JAX a weak type
        if library == "weak" and jnp.result_type(zero) == array.dtype:
            return jnp.full(array.shape, zero).at[...].set(array)
        return jnp.asarray(array)
    if library == "number":
        return array.item()
    return array[()] if library == "scalar" else array


def memory_range(leaf: Any) -> range:
    """Returns the addresses that `fill()` may write. An immutable array has no such addresses."""
    if isinstance(leaf, np.ndarray):
        first, item_bytes, strides = leaf.ctypes.data, leaf.itemsize, leaf.strides
    elif is_instance(leaf, "torch", "Tensor"):
        first, item_bytes = leaf.data_ptr(), leaf.element_size()
        strides = tuple(stride * item_bytes for stride in leaf.stride())
    else:
        return range(0)
    reaches = [stride * max(size - 1, 0) for stride, size in zip(strides, leaf.shape)]
    before, behind = sum(min(r, 0) for r in reaches), sum(max(r, 0) for r in reaches)
    return range(first + before, first + behind + item_bytes)


def fill(leaf: Any, value: Any) -> bool:
    """Copies a value into an array of NumPy or PyTorch. Returns False if that is not possible."""
    if isinstance(leaf, np.ndarray) and isinstance(value, np.ndarray):
        if leaf.flags.writeable and (leaf.dtype, leaf.shape) == (value.dtype, value.shape):
            leaf[...] = value
            return True
    elif is_instance(leaf, "torch", "Tensor") and is_instance(value, "torch", "Tensor"):
        is_expanded = 0 in leaf.stride() and leaf.numel() > 1
        if (leaf.dtype, leaf.shape) == (value.dtype, value.shape) and not is_expanded:
            refuse_freed(leaf, "cannot load a tensor of the state")
            leaf.detach().copy_(value)
            return True
    return False
