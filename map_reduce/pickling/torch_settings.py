"""Reads and applies the settings of PyTorch that affect results (see ``process_settings.py``)."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Any, NamedTuple


class _Setting(NamedTuple):
    """A setting's default value, getter and setter. The functions receive the module ``torch``."""

    default: Any
    read: Callable[[Any], Any]
    write: Callable[[Any, Any], object]


class _EnteredModes(threading.local):
    """Keeps a thread's context managers, because PyTorch leaves a mode when its guard is freed."""

    def __init__(self) -> None:
        self.modes: list[Any] = []

    def enter(self, mode: Any) -> None:
        mode.__enter__()
        self.modes.append(mode)


_entered = _EnteredModes()


def _backend_flag(path: str, default: Any) -> _Setting:
    owner, _, name = f"backends.{path}".rpartition(".")
    return _Setting(
        default,
        attrgetter(f"backends.{path}"),
        lambda torch, value: setattr(attrgetter(owner)(torch), name, value),
    )


def _autocast(device: str) -> _Setting:
    """Return the setting whose value is the name of a device's autocast type, or "" if disabled."""

    def read(torch: Any) -> str:
        is_enabled = torch.is_autocast_enabled(device)
        return _get_type_name(torch.get_autocast_dtype(device)) if is_enabled else ""

    def write(torch: Any, name: str) -> None:
        torch.set_autocast_enabled(device, bool(name))
        if name:
            torch.set_autocast_dtype(device, getattr(torch, name))

    return _Setting("", read, write)


def _get_type_name(dtype: Any) -> str:
    return str(dtype).removeprefix("torch.")


def _get_default_device(torch: Any) -> str | None:
    # torch.get_default_device() would initialize CUDA in the script.
    modes = torch.overrides._get_current_function_mode_stack()
    devices = [str(mode.device) for mode in modes if type(mode).__name__ == "DeviceContext"]
    return devices[-1] if devices else None


# In both tables, a setter can also change the settings that follow it.
_THREAD_SETTINGS = {
    "inference_mode": _Setting(
        default=False,
        read=lambda torch: torch.is_inference_mode_enabled(),
        write=lambda torch, value: _entered.enter(torch.inference_mode(value)),
    ),
    "grad_enabled": _Setting(
        default=True,
        read=lambda torch: torch.is_grad_enabled(),
        write=lambda torch, value: torch.set_grad_enabled(value),
    ),
    "default_device": _Setting(
        None, _get_default_device, lambda torch, value: torch.set_default_device(value)
    ),
    **{f"autocast.{device}": _autocast(device) for device in ("cpu", "cuda", "mps")},
}

_SETTINGS = {
    "default_dtype": _Setting(
        "float32",
        lambda torch: _get_type_name(torch.get_default_dtype()),
        lambda torch, name: torch.set_default_dtype(getattr(torch, name)),
    ),
    "deterministic_algorithms": _Setting(
        (False, False),
        lambda torch: (
            torch.are_deterministic_algorithms_enabled(),
            torch.is_deterministic_algorithms_warn_only_enabled(),
        ),
        lambda torch, value: torch.use_deterministic_algorithms(value[0], warn_only=value[1]),
    ),
    "float32_matmul_precision": _Setting(
        "highest",
        lambda torch: torch.get_float32_matmul_precision(),
        lambda torch, value: torch.set_float32_matmul_precision(value),
    ),
    **{
        path: _backend_flag(path, default)
        for path, default in {
            "cudnn.enabled": True,
            "cudnn.benchmark": False,
            "cudnn.deterministic": False,
            "cudnn.allow_tf32": True,
            "mkldnn.enabled": True,
            "cuda.matmul.allow_fp16_reduced_precision_reduction": True,
            "cuda.matmul.allow_bf16_reduced_precision_reduction": True,
            "fp32_precision": "none",
            "cudnn.fp32_precision": "none",
            "cudnn.conv.fp32_precision": "tf32",
            "cudnn.rnn.fp32_precision": "tf32",
            "cuda.matmul.fp32_precision": "none",
            "mkldnn.matmul.fp32_precision": "none",
        }.items()
    },
    **_THREAD_SETTINGS,
}


def _read_settings(torch: Any, names: Iterable[str]) -> dict[str, Any]:
    values = {}
    for name in names:
        # Older versions are missing some settings. In newer ones, the getters of the old TF32 flags
        # raise an error after ``fp32_precision`` has been set.
        with suppress(AttributeError, TypeError, RuntimeError):
            values[name] = _SETTINGS[name].read(torch)
    return values


def capture(*, only_thread: bool = False) -> dict[str, Any]:
    """Return the settings that differ from their defaults, optionally only the thread's own."""
    values = _read_settings(sys.modules["torch"], _THREAD_SETTINGS if only_thread else _SETTINGS)
    return {name: value for name, value in values.items() if value != _SETTINGS[name].default}


def select_thread_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the captured settings that each thread has to apply for itself."""
    return {name: value for name, value in settings.items() if name in _THREAD_SETTINGS}


def apply(settings: Mapping[str, Any], *, is_new_thread: bool = False) -> None:
    """Apply captured settings, and reset the others. A new thread sets only its own settings."""
    torch = sys.modules["torch"]
    for name, setting in (_THREAD_SETTINGS if is_new_thread else _SETTINGS).items():
        wanted = settings.get(name, setting.default)
        if _read_settings(torch, [name]).get(name, wanted) != wanted:
            setting.write(torch, wanted)
