"""Warns if a generator changes an item after ``yield``, so that a later step misses its content.

A file, a batch or a shuffle receives an item some time after its generator has continued. That is
harmless if the generator only completes the item, as by appending to a list that it has yielded.
But the item's content is lost in three cases:

- The generator yields the same object again, with other content.
- The generator empties the object, as in ``element.clear()``.
- The object is a group of ``itertools.groupby``, which ends when the next group starts.

A step that does not hold its items, such as ``map``, has the opposite problem. It is not affected
by these changes, but it misses anything that the generator adds later.

A later step can change a shared object too, such as a cache that it adds to each item. This is not
reported, because the step would do the same without a generator.

Only a sample of the items is inspected, because that takes longer than most steps.
"""

from __future__ import annotations

import gc
import inspect
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import is_dataclass
from functools import partial
from itertools import chain, groupby, islice
from types import GeneratorType
from typing import Any, NamedTuple

from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.execution.shuffle.values_in_use import has_mutable_values
from map_reduce.util.user_warnings import warn

ITEMS_PER_SAMPLE = 8

CHUNKS_BETWEEN_SAMPLES_MAX = 1 << 12
"""Maximum number of chunks between two samples. The interval grows with the number of chunks."""

PARTS_MAX = 32
"""Maximum number of objects that are inspected on each level of an item."""

LEVELS_MAX = 4

VALUES_MAX = 256
"""Maximum number of an object's values, or of kibibytes of its buffer, that are compared."""

_GROUP = type(next(groupby([0]))[1])


class _Content(NamedTuple):
    """A shallow snapshot of an object.

    Attributes:
        values: the objects that it contains, which are compared by identity.
        summary: a length or a checksum, which is compared by value.
        can_grow: whether additional values are ignored. An object can cache new attributes.
    """

    values: list[Any]
    summary: int = 0
    can_grow: bool = False

    def differs_from(self, later: _Content) -> bool:
        if self.summary != later.summary:
            return True
        if len(self.values) != len(later.values) and not self.can_grow:
            return True
        return not all(map(_are_same, self.values, later.values))


def _are_same(first: Any, second: Any) -> bool:
    is_scalar = type(first) is type(second) and type(first) in (str, bytes, int, float)
    return first is second or (is_scalar and first == second)


def _take_snapshot(part: Any) -> _Content:
    if isinstance(part, dict):
        return _Content([*islice(dict.values(part), VALUES_MAX)], dict.__len__(part))
    if type(part) in (list, set, deque):
        return _Content([*islice(part, VALUES_MAX)], len(part))
    kind = type(part)
    # This matches the XML elements of both ElementTree and lxml.
    if hasattr(kind, "attrib") and hasattr(kind, "findtext"):
        text = [part.text] if part.text else []
        return _Content([*text, *part.attrib.values()], len(part))
    try:
        with memoryview(part) as view:
            rows = max(1, (VALUES_MAX << 10) * len(view) // max(1, view.nbytes))
            return _Content([], zlib.crc32(view[:rows].tobytes()))
    except (TypeError, ValueError, BufferError, NotImplementedError):
        pass  # The object has no buffer, so its attributes are compared.
    if hasattr(kind, "__slots__"):
        return _Content(gc.get_referents(part)[:VALUES_MAX], can_grow=True)
    attributes = vars(part) if kind.__dictoffset__ else {}
    public = (value for name, value in attributes.items() if not name.startswith("_"))
    return _Content([*islice(public, VALUES_MAX)], can_grow=True)


class GeneratorHook:
    """Lets a sample observe the moment between a generator's ``yield`` and the later steps.

    Attributes:
        on_yield: the reader of the generator calls this function at that moment, if it is set.
    """

    def __init__(self) -> None:
        self.on_yield: Callable[[], object] | None = None


class _Sample:
    """The snapshots of the mutable objects in a few consecutive items.

    Args:
        has_steps: whether the items have passed through later steps, which can also change them.
    """

    def __init__(self, has_steps: bool) -> None:
        self._has_steps = has_steps
        self._seen: dict[int, tuple[Any, _Content]] = {}
        # The snapshots from just before the generator was resumed.
        self._latest: dict[int, tuple[Any, _Content]] = {}
        self._changed_by_generator: set[int] = set()
        self._changed_by_steps: dict[int, Any] = {}

    def add(self, item: Any) -> Any:
        """Inspect the next item. Return an object that the generator has overwritten, or None."""
        self._latest = {}
        for part, content in _iter_snapshots(item):
            self._latest[id(part)] = (part, content)
            _, earlier = self._seen.setdefault(id(part), (part, content))
            if earlier is content or not earlier.differs_from(content):
                continue
            if not self._has_steps or id(part) in self._changed_by_generator:
                return part
            self._changed_by_steps[id(part)] = part
        # Keep watching these objects, because a generator can alternate between several buffers.
        for key, part in self._changed_by_steps.items():
            if key not in self._latest:
                self._latest[key] = (part, _take_snapshot(part))
        return None

    def record_generator_changes(self) -> None:
        """Record the objects that the generator has changed since the last item was added."""
        for key, (part, content) in self._latest.items():
            if content.differs_from(_take_snapshot(part)):
                self._changed_by_generator.add(key)
        # The steps run next. If they drop the item, these snapshots are out of date.
        self._latest = {}

    def find_emptied(self) -> Any:
        """Return an object that has lost all of its content since it was yielded, or None."""
        for key, (part, earlier) in self._seen.items():
            if type(part) is _GROUP:
                return part
            if key in self._changed_by_steps:
                continue
            if (earlier.values or earlier.summary) and not earlier.can_grow:
                content = _take_snapshot(part)
                if not (content.values or content.summary):
                    return part
        return None


def _iter_snapshots(item: Any) -> Iterator[tuple[Any, _Content]]:
    """Yield each mutable object on an item's first levels, with its snapshot."""
    level = [item]
    for _ in range(LEVELS_MAX):
        values: list[Any] = []
        for part in level[:PARTS_MAX]:
            if type(part) in SCALARS:
                continue
            if isinstance(part, tuple):
                values += part[:PARTS_MAX]
            elif type(part) in (dict, list, _GROUP) or has_mutable_values([part]):
                content = _take_snapshot(part)
                yield part, content
                # The objects behind an attribute can be private caches, which change freely.
                values += () if content.can_grow else content.values
        if not values:
            return
        level = values


def read_and_watch(
    items: Iterator[Any], count: int, step: str, hook: GeneratorHook | None = None
) -> list[Any]:
    """Return the next ``count`` items, and warn if their generator destroys the first ones.

    Args:
        hook: the generator's hook, if the items have passed through later steps.
    """
    sample = _Sample(has_steps=hook is not None)
    hook = hook or GeneratorHook()
    some = []
    changed = None
    hook.on_yield = partial(_inspect, sample.record_generator_changes)
    try:
        for item in islice(items, min(count, ITEMS_PER_SAMPLE)):
            some.append(item)
            if changed is None:
                changed = _inspect(sample.add, item)
    finally:
        hook.on_yield = None
    some += islice(items, count - len(some))
    if changed is None:
        changed = _inspect(sample.find_emptied)
    if changed is not None:
        is_group = type(changed) is _GROUP
        warn(
            f"{step} changes an object of type {type(changed).__name__} after yielding it. "
            "A later step or the result has to hold the items, so it gets that object in its last "
            f"state. Yield a copy, such as {'list(group)' if is_group else 'copy.deepcopy(item)'}",
            subject=f"changed items of {step}",
        )
    return some


class HeldItemWatch:
    """Warns if an item of a ``Source`` changes while a step or the result holds it.

    ``sources/reuse.py`` prevents that for most readers. The watch does not read ahead, because the
    holder needs the origin of each item.

    Attributes:
        get_record: returns the record that the steps are processing.
    """

    def __init__(self) -> None:
        self.get_record: Callable[[], Any] = lambda: None
        self._streams = 0
        # Whether a held item has contained a mutable object of its record.
        self._holds_records = False

    def __call__(self, items: Iterable[Any]) -> Iterator[Any]:
        """Return the same items. The first ones are inspected, at growing intervals."""
        remaining = iter(items)
        self._streams += 1
        is_due = self._streams.bit_count() == 1
        return chain(self._inspect_first(remaining), remaining) if is_due else remaining

    def report_late_change(self, record: Any) -> None:
        """Warn of a change that was noticed too late, unless the steps convert the records."""
        if self._holds_records:
            _warn_of_held_object(record)

    def _inspect_first(self, items: Iterator[Any]) -> Iterator[Any]:
        sample = _Sample(has_steps=False)
        changed = None
        for item in islice(items, ITEMS_PER_SAMPLE):
            if not self._holds_records:
                self._holds_records = bool(_inspect(_share_objects, item, self.get_record()))
            if changed is None:
                changed = _inspect(sample.add, item)
            if changed is None:
                changed = _inspect(sample.find_emptied)
            yield item
        if changed is not None:
            _warn_of_held_object(changed)


def _share_objects(item: Any, record: Any) -> bool:
    """Return whether an item and a record have a mutable object in common on their first levels."""
    parts = {id(part): part for part, _ in _iter_snapshots(record)}
    return any(id(part) in parts for part, _ in _iter_snapshots(item))


def _warn_of_held_object(changed: Any) -> None:
    warn(
        f"an object of type {type(changed).__name__} changes while a later step or the "
        "result holds it, which then gets its last state. If the Source's read() reuses or "
        "clears its records, yield copies, or convert them in the first map",
        subject="changed items of a Source",
    )


def watch_completion(items: Generator[Any, None, None], step: str) -> Iterator[Any]:
    """Yield the first few items, and warn if one is filled after the later steps have read it."""
    lengths: list[tuple[Any, int]] = []
    for item in islice(items, ITEMS_PER_SAMPLE):
        containers = _list_containers(item)
        # A container that recurs is reused or shared on purpose.
        if {*map(id, containers)} & {id(container) for container, _ in lengths}:
            yield item
            return
        _warn_if_grown(lengths, step)
        yield item
        lengths = [(container, len(container)) for container in containers]
    if inspect.getgeneratorstate(items) == inspect.GEN_CLOSED:
        _warn_if_grown(lengths, step)


def _list_containers(item: Any) -> list[Any]:
    """Return the built-in mutable containers on an item's first levels."""
    containers: list[Any] = []
    level = [item]
    for _ in range(LEVELS_MAX):
        level = [part for part in level if type(part) not in SCALARS]
        if not level:
            break
        containers += (part for part in level if type(part) in (dict, list, set))
        parents = (
            part for part in level if type(part) in (dict, list, tuple) or is_dataclass(type(part))
        )
        level = [*islice(chain.from_iterable(map(_iter_values, parents)), PARTS_MAX)]
    return containers


def _iter_values(part: Any) -> Iterable[Any]:
    if isinstance(part, list | tuple):
        return part
    return (part if type(part) is dict else getattr(part, "__dict__", {})).values()


def _warn_if_grown(lengths: list[tuple[Any, int]], step: str) -> None:
    if any(len(container) > length for container, length in lengths):
        warn(
            f"{step} adds to an item after yielding it. The following steps have already read the "
            "item by then, as in a nested loop. Yield each item when it is complete, or return a "
            "list of the items",
            subject=f"changed items of {step}",
        )


def watch_generator(result: Any, step: str) -> Any:
    """Check the first items of a generator that the caller will turn into a list.

    Returns an iterator over all of its items. Any other result is returned unchanged.
    """
    if type(result) not in (GeneratorType, groupby):
        return result
    return chain(read_and_watch(result, ITEMS_PER_SAMPLE, step), result)


def _inspect(find: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return find(*arguments)
    except Exception:  # noqa: BLE001  a user's class can raise anything, but the item is valid
        return None
