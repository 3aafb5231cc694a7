"""Pickles the arguments and results of ``on_gpu`` functions for another process of the same job."""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Callable
from typing import Any

from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.gpu_function import GpuFunction
from map_reduce.pickling.pickler import Pickler
from map_reduce.pickling.process_state import PROCESS


def dump_arguments(value: object, add_buffer: Callable[[Any], Any] | None = None) -> bytes:
    """Pickle a value, and pass the memory of its arrays and CPU tensors to ``add_buffer``."""
    with io.BytesIO() as file:
        _ArgumentPickler(file, PROTOCOL, add_buffer).dump(value)
        return file.getvalue()


def dump_result(value: object) -> bytes:
    """Pickle a value with its device arrays on the host, so that loading it needs no GPU."""
    with io.BytesIO() as file:
        _ResultPickler(file).dump(value)
        return file.getvalue()


def outline_argument(value: object) -> bytes | None:
    """Return bytes that reveal a change of an argument, or None if it cannot be pickled.

    They omit the contents of arrays in shared memory, and the devices of tensors.
    """
    with io.BytesIO() as file:
        try:
            _OutlinePickler(file, PROTOCOL).dump(value)
        except Exception:  # noqa: BLE001  the function can have added any object
            return None
        return file.getvalue()


class _OutlinePickler(Pickler):
    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind.__name__ == "ndarray" and kind.__module__ == "numpy":
            is_shared = not (value.flags.owndata or type(value.base) is bytes)
        else:
            is_shared = kind.__name__ == "Tensor" and kind.__module__ == "torch"
        return (tuple, (tuple(value.shape),)) if is_shared else super().reducer_override(value)


class _ArgumentPickler(Pickler):
    links_memmaps = False

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind.__name__ == "ndarray" and kind.__module__ == "numpy":
            return NotImplemented
        if kind is GpuFunction and _is_loaded_with_job(value):
            return _find_function, (value.token,)
        if kind.__name__ == "Tensor" and kind.__module__ == "torch" and _is_plain_tensor(value):
            data = value.contiguous().view(-1).view(sys.modules["torch"].uint8).numpy()
            return _load_tensor, (pickle.PickleBuffer(data), value.dtype, tuple(value.shape))
        return super().reducer_override(value)


class _ResultPickler(_ArgumentPickler):
    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        package = str(kind.__module__).partition(".")[0]
        is_tensor = issubclass(kind, getattr(sys.modules.get("torch"), "Tensor", ()))
        if is_tensor and value.device.type not in ("cpu", "meta"):
            return _identity, (value.detach().cpu(),)
        if package == "cupy" and kind.__name__ == "ndarray":
            return _identity, (value.get(),)
        if package == "jaxlib" and kind.__name__ == "ArrayImpl":
            return _identity, (sys.modules["numpy"].array(value),)
        return super().reducer_override(value)


def _is_plain_tensor(tensor: Any) -> bool:
    """Return whether a tensor's bytes, type and shape describe it. Reading them needs NumPy."""
    is_dense = tensor.layout is sys.modules["torch"].strided and not tensor.is_nested
    if not (is_dense and tensor.is_cpu and tensor.numel() > 1 and "numpy" in sys.modules):
        return False
    is_lazy = tensor.is_conj() or tensor.is_neg()
    return not (is_lazy or tensor.is_quantized or tensor.requires_grad or vars(tensor))


def _load_tensor(data: Any, dtype: Any, shape: tuple[int, ...]) -> Any:
    return sys.modules["torch"].frombuffer(data, dtype=dtype).view(shape)


def _is_loaded_with_job(function: GpuFunction) -> bool:
    """Return whether the job's other processes have their own copy of this very function."""
    return PROCESS.gpu_functions.get(function.token) is function


def _find_function(token: str) -> GpuFunction:
    function: GpuFunction = PROCESS.gpu_functions[token]
    return function


def _identity(value: Any) -> Any:
    return value
