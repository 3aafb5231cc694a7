"""Builds the seed paths of records and keys.

A seed path depends neither on the cluster nor on the folder that contains the input.
"""

from __future__ import annotations

import copyreg
import dataclasses
import enum
from collections.abc import Mapping, Set
from contextlib import suppress
from decimal import Decimal
from numbers import Real
from typing import Any

import msgspec

from map_reduce.messages.identifiers import blake2b


class InputPlaces(msgspec.Struct, frozen=True):
    """Builds the seed paths (formerly "places") for the records of one input.

    Attributes:
        folder: the common prefix of the input's file paths, which seed paths omit.
        by_key: whether records are identified by their keys, because their order can change.
    """

    folder: str = ""
    by_key: bool = False

    def of_record(self, path: str, number: int | None) -> str:
        """Return a record's seed path.

        Changing the format would change which records a seeded ``sample`` selects.
        """
        return f"{number} 0 {path.removeprefix(self.folder)}"


def digest_string(text: str, size_bytes: int = 16) -> bytes:
    """Return the BLAKE2b digest of a string, such as a seed path."""
    return blake2b(text.encode(errors="surrogatepass"), digest_size=size_bytes).digest()


def seed_path_of_key(key: Any) -> str:
    """Return the seed path of a key.

    Unlike ``hash()``, the result is the same for equal keys on every cluster.
    """
    return digest_string(_canonical_string(key)).hex()


def _canonical_string(key: Any) -> str:
    if isinstance(key, str):
        return str.__repr__(key)
    if key is None or isinstance(key, bytes):
        return repr(key and bytes(key))
    if isinstance(key, Real | Decimal):
        number: Any = key
        # NaN and the infinities have no integer ratio.
        with suppress(ValueError, OverflowError):
            ratio = (
                number.as_integer_ratio() if hasattr(key, "as_integer_ratio") else (int(number), 1)
            )
            return "{:x}/{:x}".format(*ratio)
        return repr(float(key))
    if isinstance(key, tuple | list):
        return f"({','.join(map(_canonical_string, key))})"
    if isinstance(key, Set | Mapping):
        parts = key.items() if isinstance(key, Mapping) else key
        return f"{{{','.join(sorted(map(_canonical_string, parts)))}}}"
    # Classes and functions are identified by their names.
    if hasattr(key, "__qualname__"):
        return str(key.__qualname__)
    return f"{type(key).__qualname__}{_canonical_string(_list_contents(key))}"


def _list_contents(key: Any) -> Any:
    if isinstance(key, enum.Enum):
        return key.name
    if dataclasses.is_dataclass(key):
        return [getattr(key, field.name) for field in dataclasses.fields(key) if field.compare]
    reducer = copyreg.dispatch_table.get(type(key))
    reduced = key.__reduce_ex__(2) if reducer is None else reducer(key)
    return reduced if isinstance(reduced, str) else reduced[1:3]
