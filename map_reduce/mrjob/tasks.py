"""Converts a step of an mrjob program into the map and reduce functions of a job.

The map function returns the key and value of each line, and the reduce function returns the
reducer's output lines for a key. Those lines are the next step's input, or the final output. A step
without a reducer sends its lines in bundles that are keyed by their position in the input, which
preserves the input order.

Each file gets a new mapper, as on Hadoop, where a task never spans two files. The mapper's
``_init`` can therefore query the file's name, and its ``_final`` can write a per-file result.

Tasks run even for empty input. An empty file has no records, so the task that has the input's first
line also runs the mappers of the empty files. A step always emits at least one pair, possibly with
no lines, so that the next step has a record.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.counters import PerTask, TaskFunction, origin
from map_reduce.mrjob.compat import jobconf_from_env, jobconf_to_env
from map_reduce.mrjob.program import Program
from map_reduce.mrjob.sinks import (
    BundleSink,
    CombinedBundleSink,
    CombinerSink,
    InputPosition,
    LineSink,
    PairSink,
)
from map_reduce.mrjob.stages import (
    BytesPair,
    IdentityStage,
    KeyStage,
    LineStage,
    ScriptMapper,
    join_line,
    join_lines,
    key_stage,
    map_whole_file,
    mapper_stage,
)
from map_reduce.readers.storage.local import is_address
from map_reduce.readers.storage.pipes import STANDARD_INPUT
from map_reduce.system.paths import absolute_path
from map_reduce.util.record_clock import task_setup
from map_reduce.util.running_task import running_task

WHOLE_FILES_FOLDER = "whole-files"
"""Name of the folder in which a worker stores the input files for ``mapper_raw``."""

SETUP_LINES_MAX = 1000
"""Maximum number of ``_init`` output lines that are produced during task setup.

The time spent on further lines is charged to the first record.
"""


class StepPlan(NamedTuple):
    """The facts about a step that workers need before they create an ``MRJob`` instance.

    Attributes:
        number: the step's zero-based index.
        maps: whether the step has a mapper. If not, the reducer receives the lines unchanged.
        combines: whether the step has a combiner.
        reduces: whether the step has a reducer.
        alone: whether a single reduce task must receive all input.
        keyless: whether the reducer's protocol has no keys, so that the reducer is called only
            once.
    """

    number: int
    maps: bool
    combines: bool
    reduces: bool
    alone: bool = False
    keyless: bool = False


class StepFunction(PerTask):
    """The map or reduce function of the job that runs a step.

    Args:
        run: the class that runs one task of the function.
        order: the index of each input file, keyed by URL.
        empty: the URLs of the empty input files.
    """

    folder = Path()

    def __init__(
        self,
        program: Program,
        plan: StepPlan,
        run: type[StepMapper | StepReducer],
        order: Mapping[str, int] | None = None,
        empty: Sequence[str] = (),
    ) -> None:
        self.empty = empty
        self.program = program
        self.plan = plan
        self.run = run
        self.order = order or {}
        self.alone = plan.alone

    def prepare(self, folder: Path) -> None:
        self.program.prepare(folder)
        self.folder = folder

    def begin(self) -> TaskFunction:
        run = self.run(self)
        return TaskFunction(run.take, run.end)


class StepMapper:
    """Runs a step's mapper and combiner for one task, on the previous step's output lines."""

    def __init__(self, function: StepFunction) -> None:
        self._program = function.program
        self._plan = plan = function.plan
        self._stage: LineStage | None = None
        self._position: InputPosition = None
        self._sink: LineSink = PairSink()
        if plan.combines:
            combiner = CombinerSink(self._program, plan.number)
            self._sink = combiner if plan.reduces else CombinedBundleSink(combiner)
        elif not plan.reduces:
            self._sink = BundleSink()

    def take(self, key: Any, lines: Any) -> Iterable[Any]:
        self._position = key
        if self._stage is None:
            yield from self._begin(running_task().number)
        assert self._stage is not None
        yield from self._to_pairs(chain.from_iterable(map(self._stage.feed, lines)))

    def end(self) -> Iterator[Any]:
        """Finish the task and yield its remaining pairs."""
        yield from self._end()
        if not self._plan.reduces and self._position is not None:
            yield self._position, []

    def _to_pairs(self, lines: Iterable[bytes]) -> Iterable[Any]:
        """Pass lines to the sink, and return the pairs that it does not keep buffered."""
        return self._wrap_keyless(self._sink.take(lines, self._position))

    def _wrap_keyless(self, pairs: Iterable[Any]) -> Iterable[Any]:
        return ((b"", pair) for pair in pairs) if self._plan.keyless else pairs

    def _begin(self, task_number: int) -> Iterable[Any]:
        """Create and start a mapper, and return the pairs that it emits on start-up."""
        _export_task_settings("mapper", self._plan.number, task_number)
        with task_setup():
            self._stage = self._new_stage()
            lines = iter(self._stage.start())
            initial = [*islice(lines, SETUP_LINES_MAX)]
        return self._to_pairs(chain(initial, lines))

    def _end(self) -> Iterator[Any]:
        """Finish the current mapper and its combiner, and yield their remaining pairs."""
        stage = self._stage
        self._stage = None
        if stage is not None:
            yield from self._to_pairs(stage.end())
            yield from self._wrap_keyless(self._sink.end())

    def _new_stage(self) -> LineStage:
        if not self._plan.maps:
            return IdentityStage()
        number = self._plan.number
        return mapper_stage(self._program.instance("mapper", number), number)


class FileLineMapper(StepMapper):
    """Runs one map task of a step that reads files line by line.

    Each mapper gets a unique task number: the file's index, plus the number of its first line times
    the number of files. A mapper that starts at the beginning of a file thus gets the file's index.
    """

    def __init__(self, function: StepFunction) -> None:
        super().__init__(function)
        self._order = function.order
        self._empty = function.empty
        # The number of the previous line. Infinity makes the first line start a new file.
        self._last = math.inf
        self._file = 0, ""
        self._position = 0, "", 0
        # This is set only if the current mapper reads plain text.
        self._mapper: ScriptMapper | None = None

    def take(self, number: int, line: str) -> Iterable[Any]:
        """Map one line. Line numbers restart in each file, so a lower number signals a new file."""
        if number <= self._last:
            return self._take_first(origin().file, number, line)
        return self._map_line(number, line)

    def _take_first(self, path: str, number: int, line: str) -> Iterator[Any]:
        yield from self._end()
        uri = to_uri(path)
        if self._empty and number == 0 and self._file_number(uri) == self._first_nonempty_file():
            yield from self._map_empty_files()
        yield from self._begin_file(uri, number, *running_task().byte_range(path, number))
        yield from self._map_line(number, line)

    def _map_line(self, number: int, line: str) -> Iterable[Any]:
        self._last = number
        self._position = *self._file, number
        mapper = self._mapper
        if mapper is not None and (line.isascii() or _is_text(line)):
            return self._to_pairs(mapper.feed_text(line))
        assert self._stage is not None
        return self._to_pairs(self._stage.feed(line.encode("utf-8", "surrogateescape")))

    def _file_number(self, uri: str) -> int:
        """Return an input file's index. Standard input has a different name in a task."""
        return self._order.get(uri, self._order.get(to_uri(STANDARD_INPUT), len(self._order)))

    def _first_nonempty_file(self) -> int:
        empty = set(self._empty)
        return next((number for uri, number in self._order.items() if uri not in empty), -1)

    def _map_empty_files(self) -> Iterator[Any]:
        for uri in self._empty:
            yield from self._begin_file(uri, 0, 0, 0)
            yield from self._end()

    def _begin_file(self, uri: str, line: int, start: int, length: int) -> Iterable[Any]:
        _export_input_settings(uri, start, length)
        self._file = self._file_number(uri), uri
        self._position = *self._file, line
        initial = self._begin(self._file[0] + line * len(self._order))
        stage = self._stage
        self._mapper = stage if isinstance(stage, ScriptMapper) and stage.reads_text else None
        return initial


class EmptyFileMapper(FileLineMapper):
    """Runs the map task of a step whose input files are all empty. Its only record is a dummy."""

    def take(self, number: int, line: str) -> Iterable[Any]:
        return self._map_empty_files()


def _export_task_settings(role: str, step: int, number: int) -> None:
    """Export the job settings that identify the current task, such as ``mapreduce.task.id``."""
    name = f"{jobconf_from_env('mapreduce.job.id')}_{step}_{role[0]}_{number:06d}"
    settings = {
        "mapreduce.task.id": f"task_{name}",
        "mapreduce.task.attempt.id": f"attempt_{name}_{os.urandom(4).hex()}",
        "mapreduce.task.ismap": role == "mapper",
        "mapreduce.task.partition": number,
    }
    os.environ.update(jobconf_to_env(settings))


def _export_input_settings(uri: str, start: int, length: int) -> None:
    settings = {"file": uri, "start": start, "length": length}
    os.environ.update(jobconf_to_env({f"mapreduce.map.input.{k}": v for k, v in settings.items()}))


def to_uri(path: str) -> str:
    """Convert a local path to a ``file://`` URL. A URL is returned unchanged."""
    return path if is_address(path) else f"file://{absolute_path(path)}"


def _is_text(line: str) -> bool:
    """Return whether a line was decoded from valid UTF-8, and so contains no surrogate escapes."""
    try:
        line.encode("utf-8")
    except UnicodeEncodeError:
        return False
    return True


class WholeFileMapper(StepMapper):
    """Runs one map task of a step that reads whole files with ``mapper_raw``."""

    def __init__(self, function: StepFunction) -> None:
        super().__init__(function)
        self._folder = function.folder / WHOLE_FILES_FOLDER
        self._folder.mkdir(exist_ok=True)
        self._order = function.order

    def take(self, pairs: Any, file: str | bytes) -> Iterable[Any]:
        """Run ``mapper_raw`` on one file.

        The arguments are the file's index and path if it can be read in place, and otherwise its
        path and contents.
        """
        self._position = pairs
        name, path = (pairs, "") if isinstance(file, bytes) else (file, file)
        if isinstance(file, bytes):
            path = str(self._folder / os.path.basename(name))
            Path(path).write_bytes(file)
        uri = to_uri(name)
        _export_input_settings(uri, 0, os.path.getsize(path))
        yield from self._begin(self._order.get(uri, len(self._order)))
        number = self._plan.number
        job = self._program.instance("mapper", number)
        yield from self._to_pairs(map_whole_file(job, number, path, uri))
        yield from self._end()
        if isinstance(file, bytes):
            os.unlink(path)

    def _new_stage(self) -> LineStage:
        # take() creates a separate mapper for each file.
        return IdentityStage()


class StepReducer:
    """Runs a step's reducer for one task, and returns its output lines for each key."""

    def __init__(self, function: StepFunction) -> None:
        self._program = function.program
        self._plan = function.plan
        self._stage: KeyStage | None = None
        self._key = b""

    def take(self, key: bytes, values: Iterable[Any]) -> list[bytes]:
        """Reduce one key or, if the reducer's protocol has no keys, all lines in a single call."""
        if self._plan.keyless:
            return self._reduce(join_line(*pair) for pair in values)
        self._key = key
        return self._reduce(join_lines(key, values))

    def _reduce(self, lines: Iterable[bytes]) -> list[bytes]:
        initial = [] if self._stage is not None else [*self._begin()]
        assert self._stage is not None
        output = self._stage.take(lines)
        return [*initial, *output] if initial or not isinstance(output, list) else output

    def end(self) -> Iterator[tuple[Any, list[bytes]]]:
        """Yield the reducer's final lines, under a key that sorts after the task's last key."""
        initial = [] if self._stage is not None else [*self._begin()]
        assert self._stage is not None
        if (lines := [*initial, *self._stage.end()]) or running_task().number == 0:
            yield self._key + b"\0", lines

    def _begin(self) -> Iterable[bytes]:
        number = self._plan.number
        _export_task_settings("reducer", number, running_task().number)
        self._stage = key_stage("reducer", self._program.instance("reducer", number), number)
        return self._stage.start()


def pair_key(pair: BytesPair) -> bytes:
    """Return a pair's key, for sorting the input of a reducer whose protocol has no keys."""
    return pair[0]


def concatenate_bundles(position: InputPosition, bundles: Iterable[list[bytes]]) -> list[bytes]:
    """Concatenate bundles of lines. This is the reduce function of a step without a reducer."""
    return [*chain.from_iterable(bundles)]
