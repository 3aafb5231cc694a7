"""Turns a step of a program into the map and reduce functions of a job.

A step's map function returns the keys and values of lines, and its reduce function the lines that
the reducer writes for a key. These lines are the input of the next step, or the output. If a step
has no reducer, its lines are sent in bundles, each with its position in the input as the key, so
that they keep the order of the input.

Each file gets a new mapper, as on Hadoop, where no task has lines of two files. So its ``_init``
can ask for the file's name, and its ``_final`` can write a result for the file.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.counters import PerTask, TaskFunction, origin
from map_reduce.mrjob.compat import jobconf_to_env
from map_reduce.mrjob.program import Program
from map_reduce.mrjob.sinks import BundleSink, CombinerSink, InputPosition, LineSink, PairSink
from map_reduce.mrjob.stages import (
    BytesPair,
    IdentityStage,
    KeyStage,
    LineStage,
    ScriptMapper,
    ScriptRawMapper,
    join_line,
    join_lines,
    key_stage,
    mapper_stage,
    run_stage,
)
from map_reduce.pickling.legacy import serve_former_names
from map_reduce.readers.storage.local import is_address
from map_reduce.util.record_clock import task_setup

WHOLE_FILES_FOLDER = "whole-files"
"""The folder of a worker process for the input files of ``mapper_raw``."""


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
    """

    folder = Path()

    def __init__(
        self,
        program: Program,
        plan: StepPlan,
        run: type[StepMapper | StepReducer],
        order: Mapping[str, int] | None = None,
    ) -> None:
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
        self._position: InputPosition = b""
        self._sink: LineSink = PairSink()
        if not plan.reduces:
            self._sink = BundleSink()
        elif plan.combines:
            self._sink = CombinerSink(self._program, plan.number)

    def take(self, key: Any, lines: Any) -> Iterable[Any]:
        self._position = key
        initial = [] if self._stage is not None else [*self._begin()]
        assert self._stage is not None
        return [*initial, *self._to_pairs(chain.from_iterable(map(self._stage.feed, lines)))]

    def end(self) -> Iterator[Any]:
        """The last pairs. A task without input also starts a mapper and ends it."""
        if self._stage is None:
            yield from self._begin()
        yield from self._end()
        yield from self._wrap_keyless(self._sink.end())

    def _to_pairs(self, lines: Iterable[bytes]) -> Iterable[Any]:
        """The pairs of these lines, except those that the sink still buffers."""
        return self._wrap_keyless(self._sink.take(lines, self._position))

    def _wrap_keyless(self, pairs: Iterable[Any]) -> Iterable[Any]:
        return [(b"", pair) for pair in pairs] if self._plan.keyless else pairs

    def _begin(self) -> Iterable[Any]:
        """Create a mapper. Returns its first pairs."""
        with task_setup():
            self._stage = self._new_stage()
            initial = [*self._stage.start()]
        return self._to_pairs(initial)

    def _end(self) -> Iterable[Any]:
        """End the mapper. Returns its last pairs."""
        stage, self._stage = self._stage, None
        return () if stage is None else self._to_pairs(stage.end())

    def _new_stage(self) -> LineStage:
        if not self._plan.maps:
            return IdentityStage()
        return mapper_stage(*self._program.step("mapper", self._plan.number))


class FileLineMapper(StepMapper):
    """A map task of a step that reads lines of files."""

    def __init__(self, function: StepFunction) -> None:
        super().__init__(function)
        self._order = function.order
        self._last = math.inf  # the number of the last line
        self._file = 0, ""
        self._position = 0, "", 0
        self._mapper: ScriptMapper | None = None  # if it reads text

    def take(self, number: int, line: str) -> Iterable[Any]:
        """Map a line. Numbers start again in each file, so a lower one means a new file."""
        initial = [] if number > self._last else [*self._end(), *self._begin_file()]
        self._last = number
        self._position = *self._file, number
        mapper = self._mapper
        if mapper is not None and (line.isascii() or _is_text(line)):
            output = mapper.feed_text(line)
        else:
            assert self._stage is not None
            output = self._stage.feed(line.encode("utf-8", "surrogateescape"))
        pairs = self._to_pairs(output)
        return [*initial, *pairs] if initial else pairs

    def _begin_file(self) -> Iterable[Any]:
        uri = to_uri(origin().file)
        os.environ.update(jobconf_to_env({"mapreduce.map.input.file": uri}))
        self._file = self._order.get(uri, len(self._order)), uri
        initial = self._begin()
        stage = self._stage
        self._mapper = stage if isinstance(stage, ScriptMapper) and stage.reads_text else None
        return initial


def to_uri(path: str) -> str:
    """The address of a file."""
    return path if is_address(path) else f"file://{os.path.abspath(path)}"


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

    def take(self, pairs: Any, file: str | bytes) -> Iterable[Any]:
        """Map a file. It is given as its number and path if it can be read in place, otherwise as
        its path and contents."""
        self._position = pairs
        name, path = (pairs, "") if isinstance(file, bytes) else (file, file)
        if isinstance(file, bytes):
            path = str(self._folder / os.path.basename(name))
            Path(path).write_bytes(file)
        uri = to_uri(name)
        os.environ.update(jobconf_to_env({"mapreduce.map.input.file": uri}))
        mapper = ScriptRawMapper(*self._program.step("mapper", self._plan.number))
        output = [*self._to_pairs(run_stage(mapper, mapper.feed_file(path, uri)))]
        if isinstance(file, bytes):
            os.unlink(path)
        return output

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
        if lines := [*initial, *self._stage.end()]:
            yield self._key + b"\0", lines

    def _begin(self) -> Iterable[bytes]:
        self._stage = key_stage("reducer", *self._program.step("reducer", self._plan.number))
        return self._stage.start()


def pair_key(pair: BytesPair) -> bytes:
    """The sort key for pairs, if the reducer reads no keys."""
    return pair[0]


def concatenate_bundles(position: InputPosition, bundles: Iterable[list[bytes]]) -> list[bytes]:
    """The reduce function of a step without a reducer."""
    return [*chain.from_iterable(bundles)]


serve_former_names(__name__)
