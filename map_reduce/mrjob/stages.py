"""Defines the stages that process the lines within an mrjob task.

A mapper's *stage* receives one line at a time, whereas a combiner's or reducer's stage receives one
key at a time::

    lines ─▶ [pre-filter] ─▶ mapper ─▶ lines ─▶ [combiner] ─▶ by key ─▶ [pre-filter] ─▶ reducer

Between mapper and reducer, a line's key is the text before its first tab, and its value is the
rest. The program's functions read and write lines through its protocols. Shell commands receive the
raw lines.
"""

from __future__ import annotations

import tempfile
from argparse import Namespace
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


PAIR_METHODS = {"mapper": "map_pairs", "combiner": "combine_pairs", "reducer": "reduce_pairs"}


class SteppedJob(Protocol):
    """The parts of ``MRJob`` that a task uses."""

    options: Namespace

    @property
    def stderr(self) -> Any: ...

    def steps(self) -> list[MRStep]: ...

    def pick_protocols(self, step_num: int, step_type: str) -> tuple[Read, Write]: ...

    def sort_values(self) -> bool | None: ...

    def sandbox(self, stdin: Any = None, stdout: Any = None, stderr: Any = None) -> Any: ...


def split_line(line: bytes) -> BytesPair:
    """Split a line at its first tab into a key and a value."""
    key, tab, value = line.partition(TAB)
    return key, value if tab else None


def join_line(key: bytes, value: bytes | None) -> bytes:
    """Join a key and a value into a tab-separated line."""
    return key if value is None else key + TAB + value


def join_lines(key: bytes, values: Iterable[bytes | None]) -> Iterable[bytes]:
    """Return one line for each of a key's values."""
    return (join_line(key, value) for value in values)


class LineStage(Protocol):
    """Processes a task's lines one by one."""

    def start(self) -> Iterable[bytes]: ...

    def feed(self, line: bytes) -> Iterable[bytes]: ...

    def end(self) -> Iterable[bytes]: ...


class KeyStage(Protocol):
    """Processes a task's lines grouped by key. Each call of ``take`` receives one key's lines."""

    def start(self) -> Iterable[bytes]: ...

    def take(self, lines: Iterable[bytes]) -> Iterable[bytes]: ...

    def end(self) -> Iterable[bytes]: ...


def run_stage(stage: LineStage | KeyStage, output: Iterable[bytes]) -> Iterator[bytes]:
    """Yield a stage's start-up lines, then the lazily computed ``output``, then its final lines."""
    yield from stage.start()
    yield from output
    yield from stage.end()


def mapper_stage(job: SteppedJob, number: int) -> LineStage:
    """Create the stage that runs a step's mapper."""
    step = job.steps()[number]
    if step["mapper_cmd"] is not None:
        return ShellCommand(step["mapper_cmd"])
    mapper: LineStage
    if _overrides_task(job, "mapper"):
        mapper = WholeTaskStage(job, "mapper", number)
    else:
        mapper = ScriptMapper(step, *job.pick_protocols(number, "mapper"))
    if step["mapper_pre_filter"] is None:
        return mapper
    return ChainedStages(ShellCommand(step["mapper_pre_filter"], may_fail=True), mapper)


def map_whole_file(job: SteppedJob, number: int, path: str, uri: str) -> Iterable[bytes]:
    """Run a step's ``mapper_raw`` on a file, and return its output lines."""
    job.options.args = [path, uri]
    return WholeTaskStage(job, "mapper", number).end()


def key_stage(role: str, job: SteppedJob, number: int) -> KeyStage:
    """Create the stage that runs a step's combiner or reducer."""
    step = job.steps()[number]
    if step[f"{role}_cmd"] is not None:
        return LineReducer(ShellCommand(step[f"{role}_cmd"]))
    reducer: KeyStage
    if _overrides_task(job, role):
        reducer = LineReducer(WholeTaskStage(job, role, number))
    else:
        reducer = ScriptReducer(step, role, *job.pick_protocols(number, role))
    if step[f"{role}_pre_filter"] is None:
        return reducer
    command = ShellCommand(step[f"{role}_pre_filter"], may_fail=True)
    return LineReducer(ChainedStages(command, KeyGrouper(reducer)))


def _overrides_task(job: SteppedJob, role: str) -> bool:
    """Return whether a subclass overrides a method that runs a whole task, like ``run_mapper``."""
    names = f"run_{role}", PAIR_METHODS[role]
    return any(sum(name in vars(base) for base in type(job).__mro__) > 1 for name in names)


class WholeTaskStage:
    """Runs a task by calling ``run_mapper``, ``run_combiner`` or ``run_reducer``.

    These methods read their own input, so the lines are spooled to a file, and the method is called
    after the last line.
    """

    def __init__(self, job: SteppedJob, role: str, number: int) -> None:
        self._job = job
        self._run = getattr(job, f"run_{role}")
        self._number = number
        self._input = tempfile.TemporaryFile()  # noqa: SIM115  it is closed by ``end``

    def start(self) -> Iterable[bytes]:
        return ()

    def feed(self, line: bytes) -> Iterable[bytes]:
        self._input.write(line + b"\n")
        return ()

    def end(self) -> Iterator[bytes]:
        with self._input, tempfile.TemporaryFile() as output:
            self._input.seek(0)
            self._job.sandbox(self._input, output, self._job.stderr)
            self._run(self._number)
            output.seek(0)
            for line in output:
                yield line.removesuffix(b"\n")


class _ScriptStage:
    """Base class for stages that call a role's ``_init`` and ``_final`` functions."""

    def __init__(self, step: MRStep, role: str, read: Read, write: Write) -> None:
        self._init = step[f"{role}_init"]
        self._final = step[f"{role}_final"]
        self._read = read
        self._write = write

    def start(self) -> Iterable[bytes]:
        return self._encode(self._init() if self._init else None)

    def end(self) -> Iterable[bytes]:
        return self._encode(self._final() if self._final else None)

    def _encode(self, pairs: Iterable[tuple[Any, Any]] | None) -> Iterator[bytes]:
        write = self._write
        for key, value in pairs or ():
            yield write(key, value)


class ScriptMapper(_ScriptStage):
    """Runs a step's ``mapper``, ``mapper_init`` and ``mapper_final``."""

    def __init__(self, step: MRStep, read: Read, write: Write) -> None:
        super().__init__(step, "mapper", read, write)
        self._mapper = step["mapper"]
        self.reads_text = getattr(read, "__func__", None) is TextValueProtocol.read

    def feed(self, line: bytes) -> Iterable[bytes]:
        return self._encode(self._mapper(*self._read(line)))

    def feed_text(self, line: str) -> Iterable[bytes]:
        """Like :meth:`feed`, but for an already decoded line, if the mapper reads plain text."""
        return self._encode(self._mapper(None, line))


class IdentityStage:
    """Passes lines through unchanged, for a step without a mapper."""

    def start(self) -> Iterable[bytes]:
        return ()

    def feed(self, line: bytes) -> Iterable[bytes]:
        return (line,)

    def end(self) -> Iterable[bytes]:
        return ()


class ScriptReducer(_ScriptStage):
    """Runs a step's ``combiner`` or ``reducer``, with its ``_init`` and ``_final`` functions."""

    def __init__(self, step: MRStep, role: str, read: Read, write: Write) -> None:
        super().__init__(step, role, read, write)
        self._reducer = step[role]

    def take(self, lines: Iterable[bytes]) -> Iterable[bytes]:
        pairs = map(self._read, lines)
        key, first = next(pairs)
        return self._encode(self._reducer(key, chain((first,), (value for _, value in pairs))))


class LineReducer:
    """Adapts a line-by-line stage, such as a shell command, for use as a reducer."""

    def __init__(self, lines: LineStage) -> None:
        self._lines = lines
        self.start = lines.start
        self.end = lines.end

    def take(self, lines: Iterable[bytes]) -> Iterable[bytes]:
        return chain.from_iterable(map(self._lines.feed, lines))


class ChainedStages:
    """Pipes the output of one stage into another."""

    def __init__(self, first: LineStage, second: LineStage) -> None:
        self._first = first
        self._second = second

    def start(self) -> Iterable[bytes]:
        yield from self._second.start()
        yield from self._feed_second(self._first.start())

    def feed(self, line: bytes) -> Iterable[bytes]:
        return self._feed_second(self._first.feed(line))

    def end(self) -> Iterable[bytes]:
        yield from self._feed_second(self._first.end())
        yield from self._second.end()

    def _feed_second(self, lines: Iterable[bytes]) -> Iterable[bytes]:
        return chain.from_iterable(map(self._second.feed, lines))


class KeyGrouper:
    """Groups consecutive lines with the same key, and passes each group to a reducer."""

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
        lines = self._lines
        self._lines = []
        return [*self._reducer.take(lines)] if lines else ()
