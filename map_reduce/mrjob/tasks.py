"""Turns a step of a program into the map and reduce functions of a job.

A step's map function returns the keys and values of lines, and its reduce function the lines that
the reducer writes for a key. These lines are the input of the next step, or the output. If a step
has no reducer, its lines are sent in bundles, each with its position in the input as the key, so
that they keep the order of the input.

Each file gets a new mapper, as on Hadoop, where no task has lines of two files. So its ``_init``
can ask for the file's name, and its ``_final`` can write a result for the file.

Tasks also run for empty input. An empty file has no record, so the task with the first line of the
input runs its mapper. A step always gives a pair, if only one without lines, so the next one has a
record.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce._legacy import serve_former_names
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
"""The folder of a worker process for the input files of ``mapper_raw``."""

SETUP_LINES_MAX = 1000
"""The time in which an ``_init`` writes more lines than this counts for the first record."""


class StepPlan(NamedTuple):
    """What workers know about a step before they create an instance.

    Attributes:
        number: the number of the step, from 0.
        maps: whether it has a mapper; otherwise the reducer gets unchanged lines.
        combines: whether it has a combiner.
        reduces: whether it has a reducer.
        alone: whether one reduce task must get all input.
        keyless: whether the reducer reads lines without keys, and so is called only once.
    """

    number: int
    maps: bool
    combines: bool
    reduces: bool
    alone: bool = False
    keyless: bool = False


class StepFunction(PerTask):
    """The map or reduce function of a step.

    Args:
        run: the class that runs one task of it.
        order: the number of each input file, by its address.
        empty: the addresses of those without lines.
    """

    folder = Path()
    empty: Sequence[str] = ()  # stored pickles can lack it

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
    """A task of a step's mapper and combiner. Reads the lines that the previous step wrote."""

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
        """The last pairs."""
        yield from self._end()
        if not self._plan.reduces and self._position is not None:
            yield self._position, []

    def _to_pairs(self, lines: Iterable[bytes]) -> Iterable[Any]:
        """The pairs of these lines, except those that the sink still buffers."""
        return self._wrap_keyless(self._sink.take(lines, self._position))

    def _wrap_keyless(self, pairs: Iterable[Any]) -> Iterable[Any]:
        return ((b"", pair) for pair in pairs) if self._plan.keyless else pairs

    def _begin(self, task_number: int) -> Iterable[Any]:
        """Create a mapper. Returns its first pairs."""
        _announce_task("mapper", self._plan.number, task_number)
        with task_setup():
            self._stage = self._new_stage()
            lines = iter(self._stage.start())
            initial = [*islice(lines, SETUP_LINES_MAX)]
        return self._to_pairs(chain(initial, lines))

    def _end(self) -> Iterator[Any]:
        """End the mapper and its combiner. Yields their last pairs."""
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
    """A map task of a step that reads lines of files.

    The mapper that begins a file has the file's number. One that begins at a later line has that
    number plus the line's number times the number of files, which no other mapper has.
    """

    def __init__(self, function: StepFunction) -> None:
        super().__init__(function)
        self._order = function.order
        self._empty = function.empty
        self._last = math.inf  # the number of the last line
        self._file = 0, ""
        self._position = 0, "", 0
        self._mapper: ScriptMapper | None = None  # if it reads text

    def take(self, number: int, line: str) -> Iterable[Any]:
        """Map a line. Numbers start again in each file, so a lower one means a new file."""
        if number <= self._last:
            return self._take_first(origin().file, number, line)
        return self._map_line(number, line)

    def _take_first(self, path: str, number: int, line: str) -> Iterator[Any]:
        yield from self._end()
        uri = to_uri(path)
        if self._empty and number == 0 and self._file_number(uri) == self._first_filled():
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
        """The number of a file. Standard input has another name in a task than in the script."""
        return self._order.get(uri, self._order.get(to_uri(STANDARD_INPUT), len(self._order)))

    def _first_filled(self) -> int:
        empty = set(self._empty)
        return next((number for uri, number in self._order.items() if uri not in empty), -1)

    def _map_empty_files(self) -> Iterator[Any]:
        for uri in self._empty:
            yield from self._begin_file(uri, 0, 0, 0)
            yield from self._end()

    def _begin_file(self, uri: str, line: int, start: int, length: int) -> Iterable[Any]:
        _announce_input(uri, start, length)
        self._file = self._file_number(uri), uri
        self._position = *self._file, line
        initial = self._begin(self._file[0] + line * len(self._order))
        stage = self._stage
        self._mapper = stage if isinstance(stage, ScriptMapper) and stage.reads_text else None
        return initial


class EmptyFileMapper(FileLineMapper):
    """The map task of a step whose files are all empty. Its one record means nothing."""

    def take(self, number: int, line: str) -> Iterable[Any]:
        return self._map_empty_files()


def _announce_task(role: str, step: int, number: int) -> None:
    """Set the settings by which a program tells its tasks apart."""
    name = f"{jobconf_from_env('mapreduce.job.id')}_{step}_{role[0]}_{number:06d}"
    settings = {
        "mapreduce.task.id": f"task_{name}",
        "mapreduce.task.attempt.id": f"attempt_{name}_{os.urandom(4).hex()}",
        "mapreduce.task.ismap": role == "mapper",
        "mapreduce.task.partition": number,
    }
    os.environ.update(jobconf_to_env(settings))


def _announce_input(uri: str, start: int, length: int) -> None:
    facts = {"file": uri, "start": start, "length": length}
    os.environ.update(jobconf_to_env({f"mapreduce.map.input.{k}": v for k, v in facts.items()}))


def to_uri(path: str) -> str:
    """The address of a file."""
    return path if is_address(path) else f"file://{absolute_path(path)}"


def _is_text(line: str) -> bool:
    """Whether all bytes of the line were valid UTF-8."""
    try:
        line.encode("utf-8")
    except UnicodeEncodeError:
        return False
    return True


class WholeFileMapper(StepMapper):
    """A map task of a step that reads whole files."""

    def __init__(self, function: StepFunction) -> None:
        super().__init__(function)
        self._folder = function.folder / WHOLE_FILES_FOLDER
        self._folder.mkdir(exist_ok=True)
        self._order = function.order

    def take(self, pairs: Any, file: str | bytes) -> Iterable[Any]:
        """Map a file. It is given as its number and path if it can be read in place, otherwise as
        its path and contents."""
        self._position = pairs
        name, path = (pairs, "") if isinstance(file, bytes) else (file, file)
        if isinstance(file, bytes):
            path = str(self._folder / os.path.basename(name))
            Path(path).write_bytes(file)
        uri = to_uri(name)
        _announce_input(uri, 0, os.path.getsize(path))
        yield from self._begin(self._order.get(uri, len(self._order)))
        number = self._plan.number
        job = self._program.instance("mapper", number)
        yield from self._to_pairs(map_whole_file(job, number, path, uri))
        yield from self._end()
        if isinstance(file, bytes):
            os.unlink(path)

    def _new_stage(self) -> LineStage:
        return IdentityStage()  # each file has its own


class StepReducer:
    """A task of a step's reducer. Returns for each key the lines that the reducer has written."""

    def __init__(self, function: StepFunction) -> None:
        self._program = function.program
        self._plan = function.plan
        self._stage: KeyStage | None = None
        self._key = b""

    def take(self, key: bytes, values: Iterable[Any]) -> list[bytes]:
        """Reduce a key or, if the reducer reads no keys, all lines in one call."""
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
        """The lines that the reducer writes at its end, under a key after the last one."""
        initial = [] if self._stage is not None else [*self._begin()]
        assert self._stage is not None
        if (lines := [*initial, *self._stage.end()]) or running_task().number == 0:
            yield self._key + b"\0", lines

    def _begin(self) -> Iterable[bytes]:
        number = self._plan.number
        _announce_task("reducer", number, running_task().number)
        self._stage = key_stage("reducer", self._program.instance("reducer", number), number)
        return self._stage.start()


def pair_key(pair: BytesPair) -> bytes:
    """The sort key for pairs, if the reducer reads no keys."""
    return pair[0]


def concatenate_bundles(position: InputPosition, bundles: Iterable[list[bytes]]) -> list[bytes]:
    """The reduce function of a step without a reducer."""
    return [*chain.from_iterable(bundles)]


serve_former_names(__name__)
