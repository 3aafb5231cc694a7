"""Digests individual items. The cache uses these digests to look up call results.

An item's fingerprint has one part for its contents. The other parts cover the classes, modules and
packages that it refers to, and account for nearly all of the cost. They are computed for the first
item that refers to these definitions, and memoized for the rest of the run.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

from map_reduce.fingerprints.fingerprint import (
    ITEMS_PART,
    complete_parts,
    describe_unknown,
    fingerprint_items,
)
from map_reduce.fingerprints.plain import digest_short
from map_reduce.fingerprints.values import digest_builtin
from map_reduce.fingerprints.walk import ContentWalk, Walk
from map_reduce.util.user_warnings import warn

MEMOIZED_OBJECTS_MAX = 100_000
"""Maximum number of objects that an item digester keeps alive before it clears its memo."""


class _CodeParts(NamedTuple):
    """The precomputed text that ``combine_parts`` hashes around the digest of an item's
    contents."""

    before: str
    after: str

    @classmethod
    def of(cls, parts: dict[str, bytes]) -> _CodeParts:
        entries = sorted(parts.items())
        before = "".join(f"{entry!a}, " for entry in entries if entry[0] < ITEMS_PART)
        after = "".join(f", {entry!a}" for entry in entries if entry[0] > ITEMS_PART)
        return cls(f"[{before}({ITEMS_PART!a}, ", f"){after}]")

    def digest(self, contents: bytes) -> bytes:
        return digest_short(f"{self.before}{contents!r}{self.after}".encode())


_NO_CODE_PARTS = _CodeParts.of({})


def digest_builtin_item(values: Sequence[Any]) -> bytes | None:
    """Return the digest of values that consist only of built-in data, or None for other values.

    Copies of the values have the same digest in every process.
    """
    contents = digest_builtin(list(values))
    return contents and _NO_CODE_PARTS.digest(digest_short(b"part:" + contents))


def explain_unknown_items(unknown: str) -> str:
    """Add a remedy to the description of the parts of items that differ in every run."""
    return (
        f"{unknown}. Replace it with a plain value or a global variable, or create it in your "
        "function"
    )


class MemoizedParts(NamedTuple):
    """The memoized code parts that are shared by items that refer to the same definitions.

    Attributes:
        reached: the objects that were visited while computing these parts, by ``id``.
        variants: the parts, keyed by the visited objects that the item also contains, such as an
            enum member. A walk visits each object only once, so these objects affect the parts.
    """

    reached: dict[int, Any]
    variants: dict[Hashable, _CodeParts]


class ItemDigester:
    """Computes the same digests as :func:`fingerprint_items`, memoizing work across a run's items.

    Args:
        with_code: whether to include the code of the items' classes.
        with_all_tokens: whether to collect the tokens that only the code of these classes refers
            to, even if ``with_code`` is false. A call result can contain such objects.

    Attributes:
        tokens: the tokens of the classes, markers and modules in all items digested so far.
        has_generated_classes: whether any of these items uses a class that was generated at run
            time (``generated_classes.py``).
        unknown: the parts of an item that make its digest differ in every run, if there are any.
    """

    def __init__(self, *, with_code: bool, with_all_tokens: bool = False) -> None:
        self.tokens: set[tuple[str, str]] = set()
        self.has_generated_classes = False
        self.unknown = ""
        self.with_code = with_code
        self._with_all_tokens = with_all_tokens
        self._remembered: dict[Hashable, MemoizedParts] = {}
        self._objects_count = 0
        self._lookups: Walk | None = None

    def digest(self, values: Sequence[Any]) -> bytes:
        """Return the digest of an item and of the other values that determine its call result."""
        values = list(values)
        # A query marks some values only for a later load, so a call cannot depend on the marks.
        if (stored_values := sys.modules.get("map_reduce.sql.stored_values")) is not None:
            values = [*stored_values.without_marks(values)]
        if (digest := digest_builtin_item(values)) is not None:
            return digest
        if self._lookups is not None:
            walk = self._make_walk()
            walk.reuse_lookups(self._lookups)
            parts = walk.digest_first_part(ITEMS_PART, values)
            for remembered in self._look_up_memoized(walk.summarize()):
                others = remembered and remembered.variants.get(
                    walk.list_digested_objects(remembered.reached)
                )
                if others and parts.keys() == {ITEMS_PART}:
                    self.tokens.update(walk.list_tokens())
                    return others.digest(parts[ITEMS_PART])
        return self._digest_completely(values)

    def warn_if_unknown(self) -> None:
        """Warn if no later run can find the cached call result of an item digested so far."""
        if self.unknown:
            cause = explain_unknown_items(self.unknown)
            text = f"every run repeats calls, because the cache cannot identify an item: {cause}"
            warn(text, subject="unknown input")

    def _make_walk(self) -> Walk:
        return (Walk if self.with_code else ContentWalk)(is_input=True)

    def _look_up_memoized(self, summary: Hashable) -> list[MemoizedParts | None]:
        return [self._remembered.get(summary)]

    def _forget(self) -> None:
        self._remembered = {}
        self._objects_count = 0

    def _digest_completely(self, values: list[Any]) -> bytes:
        walk = self._make_walk()
        walk.digest_first_part(ITEMS_PART, values)
        summary = walk.summarize()
        definitions = [*walk.definitions]
        known = walk.list_digested_objects()
        with walk.watch_lookups() as reached:
            parts = complete_parts(walk) if self.with_code else walk.finish()
        self.has_generated_classes |= walk.has_generated_classes
        self.tokens.update(walk.list_tokens())
        self._lookups = self._make_walk()
        self._lookups.reuse_lookups(walk)
        if self._with_all_tokens and not self.with_code:
            self.tokens.update(fingerprint_items(values).tokens)
        if unknown := describe_unknown(parts):
            self.unknown = unknown
            return _CodeParts.of(parts).digest(parts.get(ITEMS_PART, b""))
        others = _CodeParts.of(parts)
        has_closures = any(
            type(definition) is types.FunctionType and definition.__closure__
            for definition in definitions
        )
        if not has_closures:
            reached |= {id(definition): definition for definition in definitions}
            remembered = self._add_objects(summary, reached)
            shared = tuple(entry for entry in known if entry[0] in remembered.reached)
            remembered.variants[shared] = others
        return others.digest(parts[ITEMS_PART])

    def _add_objects(self, summary: Hashable, reached: dict[int, Any]) -> MemoizedParts:
        if self._objects_count > MEMOIZED_OBJECTS_MAX:
            self._forget()
        remembered = self._remembered.setdefault(summary, MemoizedParts({}, {}))
        self._objects_count += 1 + len(reached.keys() - remembered.reached.keys())
        remembered.reached.update(reached)
        return remembered
