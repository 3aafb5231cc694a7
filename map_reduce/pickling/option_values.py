"""Pickles each setting separately, so that one unpicklable value does not affect the others."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from typing import Any

from map_reduce.util.user_warnings import warn

PLAIN = (int, float, str, bool)


def encode_options(options: Mapping[str, Any], dumps: Callable[[Any], bytes]) -> dict[str, Any]:
    """Pickle each non-primitive option value, and omit the options that cannot be pickled."""
    encoded = {}
    for name, value in options.items():
        try:
            encoded[name] = value if type(value) in PLAIN else dumps(value)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001, S112  a user's __reduce__ can raise anything
            continue
    return encoded


def decode_option(value: Any, replace: Callable[[str], Any]) -> Any:
    """Unpickle an option value. If this node cannot load it, return ``replace(reason)``."""
    try:
        return pickle.loads(value) if isinstance(value, bytes) else value
    except MemoryError:
        raise
    except Exception as error:  # noqa: BLE001  a user's __setstate__ can raise anything
        return replace(f"a node cannot load it: {type(error).__name__}: {error}")


def decode_options(encoded: Mapping[str, Any]) -> dict[str, Any]:
    """Unpickle option values, with a warning for each one that cannot be loaded on this node."""
    options = {}
    for name, value in encoded.items():
        reasons: list[str] = []
        decoded = decode_option(value, reasons.append)
        if reasons:
            warn(
                f"{name} does not have the script's value in the workers, because {reasons[0]}",
                of_process=True,
            )
        else:
            options[name] = decoded
    return options
