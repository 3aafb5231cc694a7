"""Defines the stages through which the lines of a task pass."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import chain
from typing import Any, NamedTuple, Protocol

from map_reduce.mrjob.commands import Command
from map_reduce.mrjob.protocol import TAB, TextValueProtocol
from map_reduce.mrjob.step import MRStep

# ------------------------------------------------------------------ stages


Read = Callable[[bytes], tuple[Any, Any]]
Write = Callable[[Any, Any], bytes]

BytesPair = tuple[bytes, bytes | None]
"""The key and value of a line. The value is None if the line has no tab."""


def pair_of(line: bytes) -> BytesPair:
    """Split a line into key and value."""
    key, tab, value = line.partition(TAB)
    return key, value if tab else None


def line_of(key: bytes, value: bytes | None) -> bytes:
    """Join key and value to a line."""
    return key if value is None else key + TAB + value


def lines_of(key: bytes, values: Iterable[bytes | None]) -> Iterable[bytes]:
    """The lines of a key."""
    return (line_of(key, value) for value in values)


class LineStage(Protocol):
    """Processes a task's lines one by one."""

    def start(self) -> Iterable[bytes]: ...

    def feed(self, line: bytes) -> Iterable[bytes]: ...

    def end(self) -> Iterable[bytes]: ...


class KeyStage(Protocol):
    """Processes a task's lines by key: ``take`` gets all lines of one key."""

    def start(self) -> Iterable[bytes]: ...

    def take(self, lines: Iterable[bytes]) -> Iterable[bytes]: ...

    def end(self) -> Iterable[bytes]: ...


def whole_task(
    stage: LineStage | KeyStage | ScriptRawMapper, fed: Iterable[bytes]
) -> Iterator[bytes]:
    """All lines that a stage writes: at its start, for its input ``fed``, and at its end."""
    yield from stage.start()
    yield from fed
    yield from stage.end()


def mapper_stage(step: MRStep, read: Read, write: Write) -> LineStage:
    """The stage of a step's mapper."""
    if step["mapper_cmd"] is not None:
        return Command(step["mapper_cmd"])
    mapper = ScriptMapper(step, read, write)
    if step["mapper_pre_filter"] is None:
        return mapper
    return Filtered(Command(step["mapper_pre_filter"], may_fail=True), mapper)


def key_stage(role: str, step: MRStep, read: Read, write: Write) -> KeyStage:
    """The stage of a step's combiner or reducer."""
    if step[f"{role}_cmd"] is not None:
        return Commanded(Command(step[f"{role}_cmd"]))
    reducer = ScriptReducer(step, role, read, write)
    if step[f"{role}_pre_filter"] is None:
        return reducer
    command = Command(step[f"{role}_pre_filter"], may_fail=True)
    return Commanded(Filtered(command, Regrouped(reducer)))


class _Functions:
    """The functions of a role that are called at its start and end."""

    def __init__(self, step: MRStep, role: str, read: Read, write: Write) -> None:
        self._init = step[f"{role}_init"]
        self._final = step[f"{role}_final"]
        self._read = read
        self._write = write

    def start(self) -> Iterable[bytes]:
        return self._written(self._init() if self._init else None)

    def end(self) -> Iterable[bytes]:
        return self._written(self._final() if self._final else None)

    def _written(self, pairs: Iterable[tuple[Any, Any]] | None) -> list[bytes]:
        write = self._write
        return [write(key, value) for key, value in pairs or ()]


class ScriptMapper(_Functions):
    """Runs ``mapper`` with its ``_init`` and ``_final``."""

    def __init__(self, step: MRStep, read: Read, write: Write) -> None:
        super().__init__(step, "mapper", read, write)
        self._mapper = step["mapper"]
        self.reads_text = getattr(read, "__func__", None) is TextValueProtocol.read

    def feed(self, line: bytes) -> Iterable[bytes]:
        return self._written(self._mapper(*self._read(line)))

    def feed_text(self, line: str) -> Iterable[bytes]:
        """The same as :meth:`feed`, for a mapper that reads text."""
        return self._written(self._mapper(None, line))


class ScriptRawMapper(_Functions):
    """Runs ``mapper_raw`` with its ``_init`` and ``_final``."""

    def __init__(self, step: MRStep, read: Read, write: Write) -> None:
        super().__init__(step, "mapper", read, write)
        self._mapper = step["mapper_raw"]

    def feed_file(self, path: str, uri: str) -> Iterator[bytes]:
        yield from self._written(self._mapper(path, uri))


class Unchanged:
    """Passes lines on unchanged, for a step without a mapper."""

    def start(self) -> Iterable[bytes]:
        return ()

    def feed(self, line: bytes) -> Iterable[bytes]:
        return (line,)

    def end(self) -> Iterable[bytes]:
        return ()


class ScriptReducer(_Functions):
    """Runs ``combiner`` or ``reducer`` with its ``_init`` and ``_final``."""

    def __init__(self, step: MRStep, role: str, read: Read, write: Write) -> None:
        super().__init__(step, role, read, write)
        self._reducer = step[role]

    def take(self, lines: Iterable[bytes]) -> Iterable[bytes]:
        pairs = map(self._read, lines)
        key, first = next(pairs)
        return self._written(self._reducer(key, chain((first,), (value for _, value in pairs))))


class Commanded:
    """Uses a stage for lines as a reducer."""

    def __init__(self, lines: LineStage) -> None:
        self._lines = lines
        self.start = lines.start
        self.end = lines.end

    def take(self, lines: Iterable[bytes]) -> Iterable[bytes]:
        return chain.from_iterable(map(self._lines.feed, lines))


class Filtered:
    """Runs two stages one after another."""

    def __init__(self, first: LineStage, then: LineStage) -> None:
        self._first = first
        self._then = then

    def start(self) -> Iterable[bytes]:
        return [*self._then.start(), *self._fed(self._first.start())]

    def feed(self, line: bytes) -> Iterable[bytes]:
        return self._fed(self._first.feed(line))

    def end(self) -> Iterable[bytes]:
        return [*self._fed(self._first.end()), *self._then.end()]

    def _fed(self, lines: Iterable[bytes]) -> Iterable[bytes]:
        return [made for line in lines for made in self._then.feed(line)]


class Regrouped:
    """Calls a reducer for lines: neighbours with the same key are one call."""

    def __init__(self, reducer: KeyStage) -> None:
        self._reducer = reducer
        self._key: bytes | None = None
        self._lines: list[bytes] = []
        self.start = reducer.start

    def feed(self, line: bytes) -> Iterable[bytes]:
        key, _ = pair_of(line)
        made = () if key == self._key else self._taken()
        self._key = key
        self._lines.append(line)
        return made

    def end(self) -> Iterable[bytes]:
        return [*self._taken(), *self._reducer.end()]

    def _taken(self) -> Iterable[bytes]:
        lines, self._lines = self._lines, []
        return [*self._reducer.take(lines)] if lines else ()


class TaskPlace(NamedTuple):
    """The task for which an instance is created.

    Attributes:
        role: ``mapper``, ``combiner`` or ``reducer``.
        step: the number of the step.
        files: the places of files that options name, by their paths on the client.
    """

    role: str
    step: int
    files: Mapping[str, str]


PLACE: ContextVar[TaskPlace | None] = ContextVar(
    "the task of the instance being made", default=None
)


@contextmanager
def making_for(place: TaskPlace) -> Iterator[None]:
    """Instances that are created inside the ``with`` block belong to this task."""
    token = PLACE.set(place)
    try:
        yield
    finally:
        PLACE.reset(token)
