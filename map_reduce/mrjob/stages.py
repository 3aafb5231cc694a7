"""Defines the stages through which the lines of a task pass.

The *stage* of a mapper gets one line at a time, that of a combiner or reducer one key at a
time::

    lines ─▶ [pre-filter] ─▶ mapper ─▶ lines ─▶ [combiner] ─▶ by key ─▶ [pre-filter] ─▶ reducer

Between mapper and reducer, a line is a key and a value: the text before and after its first
tab. The program's functions read and write lines through its protocols. Shell commands get
unchanged lines.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, Protocol

from map_reduce.mrjob.commands import ShellCommand
from map_reduce.mrjob.protocol import TAB, TextValueProtocol
from map_reduce.mrjob.step import MRStep

Read = Callable[[bytes], tuple[Any, Any]]


Write = Callable[[Any, Any], bytes]


BytesPair = tuple[bytes, bytes | None]
"""The key and value of a line. The value is None if the line has no tab."""


def split_line(line: bytes) -> BytesPair:
    """Split a line into key and value."""
    key, tab, value = line.partition(TAB)
    return key, value if tab else None


def join_line(key: bytes, value: bytes | None) -> bytes:
    """Join key and value to a line."""
    return key if value is None else key + TAB + value


def join_lines(key: bytes, values: Iterable[bytes | None]) -> Iterable[bytes]:
    """The lines of a key."""
    return (join_line(key, value) for value in values)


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


def run_stage(
    stage: LineStage | KeyStage | ScriptRawMapper, output: Iterable[bytes]
) -> Iterator[bytes]:
    """All lines that a stage writes: at its start, for its input ``output``, and at its end."""
    yield from stage.start()
    yield from output
    yield from stage.end()


def mapper_stage(step: MRStep, read: Read, write: Write) -> LineStage:
    """The stage of a step's mapper."""
    if step["mapper_cmd"] is not None:
        return ShellCommand(step["mapper_cmd"])
    mapper = ScriptMapper(step, read, write)
    if step["mapper_pre_filter"] is None:
        return mapper
    return ChainedStages(ShellCommand(step["mapper_pre_filter"], may_fail=True), mapper)


def key_stage(role: str, step: MRStep, read: Read, write: Write) -> KeyStage:
    """The stage of a step's combiner or reducer."""
    if step[f"{role}_cmd"] is not None:
        return LineReducer(ShellCommand(step[f"{role}_cmd"]))
    reducer = ScriptReducer(step, role, read, write)
    if step[f"{role}_pre_filter"] is None:
        return reducer
    command = ShellCommand(step[f"{role}_pre_filter"], may_fail=True)
    return LineReducer(ChainedStages(command, KeyGrouper(reducer)))


class _ScriptStage:
    """The functions of a role that are called at its start and end."""

    def __init__(self, step: MRStep, role: str, read: Read, write: Write) -> None:
        self._init = step[f"{role}_init"]
        self._final = step[f"{role}_final"]
        self._read = read
        self._write = write

    def start(self) -> Iterable[bytes]:
        return self._encode(self._init() if self._init else None)

    def end(self) -> Iterable[bytes]:
        return self._encode(self._final() if self._final else None)

    def _encode(self, pairs: Iterable[tuple[Any, Any]] | None) -> list[bytes]:
        write = self._write
        return [write(key, value) for key, value in pairs or ()]


class ScriptMapper(_ScriptStage):
    """Runs ``mapper`` with its ``_init`` and ``_final``."""

    def __init__(self, step: MRStep, read: Read, write: Write) -> None:
        super().__init__(step, "mapper", read, write)
        self._mapper = step["mapper"]
        self.reads_text = getattr(read, "__func__", None) is TextValueProtocol.read

    def feed(self, line: bytes) -> Iterable[bytes]:
        return self._encode(self._mapper(*self._read(line)))

    def feed_text(self, line: str) -> Iterable[bytes]:
        """The same as :meth:`feed`, for a mapper that reads text."""
        return self._encode(self._mapper(None, line))


class ScriptRawMapper(_ScriptStage):
    """Runs ``mapper_raw`` with its ``_init`` and ``_final``."""

    def __init__(self, step: MRStep, read: Read, write: Write) -> None:
        super().__init__(step, "mapper", read, write)
        self._mapper = step["mapper_raw"]

    def feed_file(self, path: str, uri: str) -> Iterator[bytes]:
        yield from self._encode(self._mapper(path, uri))


class IdentityStage:
    """Passes lines on unchanged, for a step without a mapper."""

    def start(self) -> Iterable[bytes]:
        return ()

    def feed(self, line: bytes) -> Iterable[bytes]:
        return (line,)

    def end(self) -> Iterable[bytes]:
        return ()


class ScriptReducer(_ScriptStage):
    """Runs ``combiner`` or ``reducer`` with its ``_init`` and ``_final``."""

    def __init__(self, step: MRStep, role: str, read: Read, write: Write) -> None:
        super().__init__(step, role, read, write)
        self._reducer = step[role]

    def take(self, lines: Iterable[bytes]) -> Iterable[bytes]:
        pairs = map(self._read, lines)
        key, first = next(pairs)
        return self._encode(self._reducer(key, chain((first,), (value for _, value in pairs))))


class LineReducer:
    """Adapts a stage that takes single lines, such as a command, to serve as a reducer."""

    def __init__(self, lines: LineStage) -> None:
        self._lines = lines
        self.start = lines.start
        self.end = lines.end

    def take(self, lines: Iterable[bytes]) -> Iterable[bytes]:
        return chain.from_iterable(map(self._lines.feed, lines))


class ChainedStages:
    """Runs two stages one after another."""

    def __init__(self, first: LineStage, second: LineStage) -> None:
        self._first = first
        self._second = second

    def start(self) -> Iterable[bytes]:
        return [*self._second.start(), *self._feed_second(self._first.start())]

    def feed(self, line: bytes) -> Iterable[bytes]:
        return self._feed_second(self._first.feed(line))

    def end(self) -> Iterable[bytes]:
        return [*self._feed_second(self._first.end()), *self._second.end()]

    def _feed_second(self, lines: Iterable[bytes]) -> Iterable[bytes]:
        return [output for line in lines for output in self._second.feed(line)]


class KeyGrouper:
    """Calls a reducer for lines: neighbours with the same key are one call."""

    def __init__(self, reducer: KeyStage) -> None:
        self._reducer = reducer
        self._key: bytes | None = None
        self._lines: list[bytes] = []
        self.start = reducer.start

    def feed(self, line: bytes) -> Iterable[bytes]:
        key, _ = split_line(line)
        output = () if key == self._key else self._reduce_group()
        self._key = key
        self._lines.append(line)
        return output

    def end(self) -> Iterable[bytes]:
        return [*self._reduce_group(), *self._reducer.end()]

    def _reduce_group(self) -> Iterable[bytes]:
        lines, self._lines = self._lines, []
        return [*self._reducer.take(lines)] if lines else ()
