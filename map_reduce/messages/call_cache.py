"""Types for looking up cached call results (``docs/internals/calls.md``).

The class names use the older word "answer" for a call result.
"""

from collections.abc import Callable, Sequence
from enum import IntEnum

import msgspec

from map_reduce.messages.base import Count, ObjectTokens
from map_reduce.messages.identifiers import DIGEST_BYTES

SCRIPT_PREFIX = b"script:"
"""Prefix of an item digest that the script computed, and that may differ from the worker's.

The row under such a digest is a *link*: it contains the worker's digest instead of a result.
"""

UNCHECKED_DIGEST = SCRIPT_PREFIX + bytes(DIGEST_BYTES)
"""The digest of a loop's item that has results whose files a worker must check. It gets no link."""

SETTINGS_TOKEN = "the settings of PyTorch"
"""Name of the token with which a result records these settings, unless they are the defaults.

They cannot be in the key, which a step with call limits shares.
"""


def is_script_digest(digest: bytes) -> bool:
    return len(digest) > DIGEST_BYTES and digest.startswith(SCRIPT_PREFIX)


class CallResultKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lookup key that selects one of the cached call results for an item.

    Equal items can have different results, so results from the same origin are preferred. If there
    are too few of them, the key selects any result whose call did not request its origin.

    Attributes:
        digest: the digest of the item.
        origin: the digest of the location that the item comes from.
        occurrence: the number of equal items from the same origin that precede this one.
        rejected: the ids of results that this key selected earlier, but that the reader could not
            use. The key then selects the next result.
    """

    digest: bytes
    origin: bytes
    occurrence: Count = 0
    rejected: tuple[int, ...] = ()


class FileRole(IntEnum):
    """How a cached result depends on a path. The values are stored."""

    ITEM = 0
    """The item names this file or folder, and the call has left it unchanged."""
    OTHER = 1
    """The call has read this file, or its code names it."""
    LISTED = 2
    """The call has listed this folder, so only the names in it count."""
    OUTPUT = 3
    """The result names this path, or the item names it and the call has written it."""
    UNREAD = 4
    """A field of a paid call's item names this path, but the call was not seen to read it."""


VERSIONED_ROLES = (FileRole.ITEM, FileRole.OUTPUT, FileRole.UNREAD)
"""The roles that count under a ``version``, which stands for the code and the files it reads."""


class FileState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A path on which a cached result depends (``fingerprints/file_states.py``). It is stored.

    Attributes:
        path: the path as the function has spelled it, which can be relative.
        stamp: a digest of its size and times, or b"" if it is missing.
        content: a digest of its content, or b"" if that is unknown.
    """

    path: bytes
    stamp: bytes
    content: bytes
    role: FileRole = FileRole.ITEM


class CachedCallResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The cached result of a successful call.

    Attributes:
        id: a unique identifier of this result.
        pickled: the pickled result, with secrets concealed (``util/secret_values.py``).
        tokens: the object tokens of the run that pickled the result (``pickling/aliases.py``).
        changes_item: the columns that the call has changed, or True if they are unknown.
        edit: the pickled change, if it can be applied again (``execution/cache/by_item/edits.py``).
        duration_s: how long the call took, or 0 if its step has call limits.
        is_recorded: whether the result is a list of the items of the iterator that was returned.
        files: the states that must hold for the result to be reused.
        is_shared: whether a later step could tell the result from its copy (``by_item/copies.py``).
        stored_at_ms: the time at which a managed call's result with ``files`` was stored, or 0.
    """

    id: int
    pickled: bytes
    counters: dict[str, int]
    needs_origin: bool
    tokens: ObjectTokens
    changes_item: bool | tuple[str, ...] = False
    edit: bytes = b""
    duration_s: float = 0.0
    is_recorded: bool = False
    files: tuple[FileState, ...] = ()
    is_shared: bool = False
    stored_at_ms: int = 0


FindCallResults = Callable[[Sequence[CallResultKey]], list[CachedCallResult | None]]
"""Callback that returns the cached call result for each key, or None where there is none.

To limit its memory use, it can return results for only the first keys, but for at least one.
"""
