"""Defines the stages through which the lines of a task pass.

The *stage* of a mapper gets one line at a time, that of a combiner or reducer one key at a
time::

    lines ─▶ [pre-filter] ─▶ mapper ─▶ lines ─▶ [combiner] ─▶ by key ─▶ [pre-filter] ─▶ reducer

Between mapper and reducer, a line is a key and a value: the text before and after its first
tab. The program's functions read and write lines through its protocols. Shell commands get
unchanged lines.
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


def run_stage(stage: LineStage | KeyStage, output: Iterable[bytes]) -> Iterator[bytes]:
    """All lines that a stage writes: at its start, for its input ``output``, and at its end."""
    yield from stage.start()
    yield from output
    yield from stage.end()


def mapper_stage(job: SteppedJob, number: int) -> LineStage:
    """The stage of a step's mapper."""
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
    """The lines that a step's ``mapper_raw`` writes for a file."""
    job.options.args = [path, uri]
    return WholeTaskStage(job, "mapper", number).end()


def key_stage(role: str, job: SteppedJob, number: int) -> KeyStage:
    """The stage of a step's combiner or reducer."""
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
    """Whether another class than ``MRJob`` defines a method that runs a whole task."""
    names = f"run_{role}", PAIR_METHODS[role]
    return any(sum(name in vars(base) for base in type(job).__mro__) > 1 for name in names)


class WholeTaskStage:
    """Runs a task by ``run_mapper``, ``run_combiner`` or ``run_reducer``.

    These read their input themselves, so it is collected in a file, and they run at the end.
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

    def _encode(self, pairs: Iterable[tuple[Any, Any]] | None) -> Iterator[bytes]:
        write = self._write
        for key, value in pairs or ():
            yield write(key, value)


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
        lines = self._lines
        self._lines = []
        return [*self._reducer.take(lines)] if lines else ()
