"""Describes the lookup of stored answers (``docs/internals/calls.md``)."""

from collections.abc import Callable, Sequence

import msgspec

from map_reduce.messages.base import Count, ObjectTokens
from map_reduce.messages.identifiers import DIGEST_BYTES

SCRIPT_PREFIX = b"script:"
"""Marks the digest that a script has made of an item whose copy in a worker can have another one.
The row under such a digest is a *link*: in place of a result, it has the worker's digest."""


def is_script_digest(digest: bytes) -> bool:
    return len(digest) > DIGEST_BYTES and digest.startswith(SCRIPT_PREFIX)


class AnswerKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Selects one of the stored answers for an item.

    Equal items can have different answers, so those from the same origin are preferred. If there
    are too few of these, the key selects any answer whose call has not asked for its origin.

    Attributes:
        digest: the digest of the item.
        origin: the digest of the place from which the item comes.
        occurrence: the number of equal items from that origin that precede this one.
        rejected: the ids of answers that this key has selected, and that the reader could not use.
            The key then selects the next one.
    """

    digest: bytes
    origin: bytes
    occurrence: Count = 0
    rejected: tuple[int, ...] = ()


class StoredAnswer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a successful call, as the cache has it.

    Attributes:
        id: distinguishes this answer from all others.
        pickled: the result, in which secrets are concealed (``util/secret_values.py``).
        tokens: the tokens of the run that pickled it (``pickling/aliases.py``).
    """

    id: int
    pickled: bytes
    counters: dict[str, int]
    needs_origin: bool
    tokens: ObjectTokens


FindAnswers = Callable[[Sequence[AnswerKey]], list[StoredAnswer | None]]
"""Returns the answer for each key, or None if there is none. To bound its memory, it can stop
early and answer only the first keys, but always at least one."""
