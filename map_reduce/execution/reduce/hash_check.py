"""Checks that keys have the same hashes in the reducing process as in the mapping process.

Otherwise, equal keys could end up in different partitions, and would not be reduced together.
"""

from __future__ import annotations

from map_reduce.errors import BadKeyError, ConfigError
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.shuffle.keys import PLAIN, fingerprint_keys, is_plain_fingerprint
from map_reduce.execution.shuffle.segments import FINGERPRINT_MODULUS, Segment, SegmentHeader


def check_hashes(header: SegmentHeader, segment: Segment, source: str) -> None:
    """Compare the hash fingerprint in a segment's header with the one computed in this process.

    Raises:
        UserCodeFailure: a user-defined key class hashes differently in the two processes.
        ConfigError: str and bytes hash differently in the two processes.
    """
    if is_plain_fingerprint(header.hashes):
        return
    keys = segment.keys
    if fingerprint_keys(keys) % FINGERPRINT_MODULUS == header.hashes:
        return
    kinds = {type(key): key for key in reversed(keys) if type(key) not in PLAIN}
    if not kinds:
        raise ConfigError(
            "str or bytes keys have different hashes here and in the process that wrote "
            f"{source}: the worker processes differ in PYTHONHASHSEED or in their build of "
            "Python, so equal keys would not be reduced together. Run the same Python on all "
            "nodes"
        )
    kind, key = next(reversed(kinds.items()))
    others = "" if len(kinds) == 1 else " (or of " + _names(list(kinds)[:-1]) + ")"
    raise UserCodeFailure(
        BadKeyError,
        f"in reduce, a key such as {format_value(key)}",
        f"the hash of keys of type {kind.__qualname__}{others} differs between processes, so "
        "equal keys would not be reduced together; compute its __hash__ only from strings, "
        "bytes, numbers and tuples of these, not from None (before Python 3.12), id() or "
        "other objects",
    )


def _names(kinds: list[type]) -> str:
    return ", ".join(kind.__qualname__ for kind in kinds)
