"""Turns the steps of a program into functions of a job, and sends its files along.

The files of a program are sent with the functions. A worker process writes them into its own folder
and works there, so ``open("stop_words.txt")`` finds them. If the workers are on the client's
machine, the folder has links to the original files.

In the commands of ``--setup 'export PYTHONPATH=$PYTHONPATH:lib.tar.gz#/'``, a path with a ``#`` is
a file of the client. It is sent, and replaced by its new path::

    path#name     a file           dir/#name     a folder           lib.tar.gz#name/     unpacked

The commands run once in each worker process, as one shell script, in the program's working folder.
The program gets the variables that they export. It can import modules on ``PYTHONPATH`` and in an
activated virtual environment.

A step's map function returns the keys and values of lines, and its reduce function the lines that
the reducer writes for a key. These lines are the input of the next step, or the output. If a step
has no reducer, its lines are sent in bundles, each with its place in the input as the key, so that
they keep the order of the input.

Each file gets a new mapper, as on Hadoop, where no task has lines of two files. So its ``_init``
can ask for the file's name, and its ``_final`` can write a result for the file.
"""

from __future__ import annotations

import math
import os
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from map_reduce.counters import Begun, PerTask, origin
from map_reduce.mrjob.commands import SentFiles, SetupCommands, enter
from map_reduce.mrjob.compat import variables_of
from map_reduce.mrjob.options import joined_variables
from map_reduce.mrjob.stages import (
    BytesPair,
    KeyStage,
    LineStage,
    Read,
    ScriptMapper,
    ScriptRawMapper,
    TaskPlace,
    Unchanged,
    Write,
    key_stage,
    line_of,
    lines_of,
    making_for,
    mapper_stage,
    pair_of,
    whole_task,
)
from map_reduce.mrjob.step import MRStep
from map_reduce.readers.storage.local import is_address
from map_reduce.util.record_clock import beginning

if TYPE_CHECKING:
    from map_reduce.mrjob.job import MRJob


# ------------------------------------------------------------------ the functions of a job


PAIRS_COMBINED = 1 << 17
"""A combiner runs after this many pairs, and once more at the end."""

BUNDLE_BYTES = 1 << 16

BESIDE, WHOLE = "beside-program", "whole-files"
"""Folders of a worker process."""

PlaceOfStep = Any
"""The place of a line in the input. Lines of a step without a reducer are sorted by it."""


class Program:
    """Creates instances of the program in a worker process.

    Args:
        arguments: its command line.
        files: the files that are sent along with it.
        variables: its environment variables. Paths are put before existing ones.
        setup: the commands that run first.
    """

    def __init__(
        self,
        job_class: type[MRJob],
        arguments: Sequence[str],
        files: SentFiles,
        variables: Mapping[str, str],
        setup: SetupCommands | None = None,
    ) -> None:
        self._job_class = job_class
        self._arguments = arguments
        self._files = files
        self._variables = variables
        self.setup = setup
        self._placed: Mapping[str, str] = {}

    def prepare(self, folder: Path) -> None:
        """Write the files and set the variables, once for all tasks of a process. Modules among the
        files can be imported, also from zip files."""
        beside = folder / BESIDE
        self._placed = self._files.places(beside)
        if beside.exists():
            return
        enter(joined_variables(os.environ, self._variables))
        beside.mkdir()
        if not (self._files or self.setup):
            return
        os.chdir(beside)
        try:
            self._files.put_into(beside)
            packed = [path for path in sorted(beside.iterdir()) if path.suffix in (".zip", ".egg")]
            sys.path[:0] = map(str, [beside, *packed])
            if self.setup:
                self.setup.run(beside, shared=folder.parent)
        except BaseException:  # whatever ended it, also sys.exit()
            shutil.rmtree(beside, ignore_errors=True)  # the next attempt starts again
            raise

    def step(self, role: str, number: int) -> tuple[MRStep, Read, Write]:
        """Create an instance for a task. Returns its step, and the functions that read and write
        its lines."""
        task = f"{role[0]}_{os.urandom(8).hex()}"
        is_map = str(role != "reducer").lower()
        os.environ.update(variables_of({"mapreduce.task.id": task, "mapreduce.task.ismap": is_map}))
        with making_for(TaskPlace(role, number, self._placed)):
            job = self._job_class(args=[*self._arguments])
        return job.steps()[number], *job.pick_protocols(number, role)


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
        run: type[MapRun | ReduceRun],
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

    def begin(self) -> Begun:
        run = self.run(self)
        return Begun(run.take, run.end)


# ---------------------------------------------------------------------- map


class MapRun:
    """A task of a step's mapper and combiner. Reads the lines that the previous step wrote."""

    def __init__(self, function: StepFunction) -> None:
        self._program = function.program
        self._plan = plan = function.plan
        self._stage: LineStage | None = None
        self._place: PlaceOfStep = b""
        self._sink: Sink = Uncombined()
        if not plan.reduces:
            self._sink = Bundles()
        elif plan.combines:
            self._sink = Combined(self._program, plan.number)

    def take(self, key: Any, lines: Any) -> Iterable[Any]:
        self._place = key
        begun = [] if self._stage is not None else [*self._begin()]
        assert self._stage is not None
        return [*begun, *self._given(chain.from_iterable(map(self._stage.feed, lines)))]

    def end(self) -> Iterator[Any]:
        """The last pairs. A task without input also starts a mapper and ends it."""
        if self._stage is None:
            yield from self._begin()
        yield from self._end()
        yield from self._sent(self._sink.end())

    def _given(self, lines: Iterable[bytes]) -> Iterable[Any]:
        """The pairs of these lines, except those that are still held."""
        return self._sent(self._sink.take(lines, self._place))

    def _sent(self, pairs: Iterable[Any]) -> Iterable[Any]:
        return [(b"", pair) for pair in pairs] if self._plan.keyless else pairs

    def _begin(self) -> Iterable[Any]:
        """Create a mapper. Returns its first pairs."""
        with beginning():
            self._stage = self._new_stage()
            begun = [*self._stage.start()]
        return self._given(begun)

    def _end(self) -> Iterable[Any]:
        """End the mapper. Returns its last pairs."""
        stage, self._stage = self._stage, None
        return () if stage is None else self._given(stage.end())

    def _new_stage(self) -> LineStage:
        if not self._plan.maps:
            return Unchanged()
        return mapper_stage(*self._program.step("mapper", self._plan.number))


class FileRun(MapRun):
    """The same for a step that reads lines of files."""

    def __init__(self, function: StepFunction) -> None:
        super().__init__(function)
        self._order = function.order
        self._last = math.inf  # the number of the last line
        self._file = 0, ""
        self._place = 0, "", 0
        self._mapper: ScriptMapper | None = None  # if it reads text

    def take(self, number: int, line: str) -> Iterable[Any]:
        """Map a line. Numbers start again in each file, so a lower one means a new file."""
        begun = [] if number > self._last else [*self._end(), *self._begin_file()]
        self._last = number
        self._place = *self._file, number
        mapper = self._mapper
        if mapper is not None and (line.isascii() or _is_text(line)):
            fed = mapper.feed_text(line)
        else:
            assert self._stage is not None
            fed = self._stage.feed(line.encode("utf-8", "surrogateescape"))
        given = self._given(fed)
        return [*begun, *given] if begun else given

    def _begin_file(self) -> Iterable[Any]:
        uri = uri_of(origin().file)
        os.environ.update(variables_of({"mapreduce.map.input.file": uri}))
        self._file = self._order.get(uri, len(self._order)), uri
        begun = self._begin()
        stage = self._stage
        self._mapper = stage if isinstance(stage, ScriptMapper) and stage.reads_text else None
        return begun


def uri_of(path: str) -> str:
    """The address of a file."""
    return path if is_address(path) else f"file://{os.path.abspath(path)}"


def _is_text(line: str) -> bool:
    """Whether all bytes of the line were valid UTF-8."""
    try:
        line.encode("utf-8")
    except UnicodeEncodeError:
        return False
    return True


class WholeFileRun(MapRun):
    """The same for a step that reads whole files."""

    def __init__(self, function: StepFunction) -> None:
        super().__init__(function)
        self._folder = function.folder / WHOLE
        self._folder.mkdir(exist_ok=True)

    def take(self, given: Any, file: str | bytes) -> Iterable[Any]:
        """Map a file. It is given as its number and path if it can be read in place, otherwise as
        its path and contents."""
        self._place = given
        name, path = (given, "") if isinstance(file, bytes) else (file, file)
        if isinstance(file, bytes):
            path = str(self._folder / os.path.basename(name))
            Path(path).write_bytes(file)
        uri = uri_of(name)
        os.environ.update(variables_of({"mapreduce.map.input.file": uri}))
        mapper = ScriptRawMapper(*self._program.step("mapper", self._plan.number))
        made = [*self._given(whole_task(mapper, mapper.feed_file(path, uri)))]
        if isinstance(file, bytes):
            os.unlink(path)
        return made

    def _new_stage(self) -> LineStage:
        return Unchanged()  # each file has its own


# ---------------------------------------------------------------------- between map and reduce


class Sink(Protocol):
    """Turns the lines of a mapper into pairs."""

    def take(self, lines: Iterable[bytes], place: PlaceOfStep) -> Iterable[tuple[Any, Any]]: ...

    def end(self) -> Iterable[tuple[Any, Any]]: ...


class Uncombined:
    """Turns each line into a pair."""

    def take(self, lines: Iterable[bytes], place: PlaceOfStep) -> Iterable[BytesPair]:
        return [*map(pair_of, lines)]

    def end(self) -> Iterable[BytesPair]:
        return ()


class Bundles:
    """Collects lines in bundles. The key of each is the place where it begins."""

    def __init__(self) -> None:
        self._lines: list[bytes] = []
        self._bytes = 0
        self._place: PlaceOfStep = None

    def take(
        self, lines: Iterable[bytes], place: PlaceOfStep
    ) -> Iterable[tuple[PlaceOfStep, list[bytes]]]:
        held = self._lines
        before = len(held)
        held.extend(lines)
        if len(held) == before:
            return ()
        if not before:
            self._place = place
        self._bytes += sum(map(len, held[before:]))
        return self.end() if self._bytes > BUNDLE_BYTES else ()

    def end(self) -> Iterable[tuple[PlaceOfStep, list[bytes]]]:
        lines, self._lines, self._bytes = self._lines, [], 0
        return [(self._place, lines)] if lines else ()


class Combined:
    """Runs a combiner on the mapper's pairs."""

    def __init__(self, program: Program, number: int) -> None:
        self._program = program
        self._number = number
        self._groups: dict[bytes, list[bytes | None]] = {}
        self._pairs = 0
        self._most = PAIRS_COMBINED

    def take(self, lines: Iterable[bytes], place: PlaceOfStep) -> Iterable[BytesPair]:
        groups = self._groups
        for line in lines:
            key, value = pair_of(line)
            if key in groups:
                groups[key].append(value)
            else:
                groups[key] = [value]
            self._pairs += 1
        if self._pairs < self._most:
            return ()
        self._combine()
        if self._pairs > PAIRS_COMBINED // 2:  # most keys are different: holding them is useless
            return self._given()
        return ()

    def end(self) -> Iterable[BytesPair]:
        self._combine()
        return self._given()

    def _combine(self) -> None:
        """Run the combiner on all held pairs, as a task of its own."""
        groups, self._groups, self._pairs = self._groups, {}, 0
        if not groups:
            return
        stage = key_stage("combiner", *self._program.step("combiner", self._number))
        taken = (stage.take(lines_of(key, groups[key])) for key in sorted(groups))
        for line in whole_task(stage, chain.from_iterable(taken)):
            key, value = pair_of(line)
            self._groups.setdefault(key, []).append(value)
            self._pairs += 1

    def _given(self) -> Iterable[BytesPair]:
        groups, self._groups, self._pairs = self._groups, {}, 0
        return [(key, value) for key, values in groups.items() for value in values]


# ---------------------------------------------------------------------- reduce


class ReduceRun:
    """A task of a step's reducer. Returns for each key the lines that the reducer has written."""

    def __init__(self, function: StepFunction) -> None:
        self._program = function.program
        self._plan = function.plan
        self._stage: KeyStage | None = None
        self._key = b""

    def take(self, key: bytes, values: Iterable[Any]) -> list[bytes]:
        """Reduce a key or, if the reducer reads no keys, all lines in one call."""
        if self._plan.keyless:
            return self._taken(line_of(*pair) for pair in values)
        self._key = key
        return self._taken(lines_of(key, values))

    def _taken(self, lines: Iterable[bytes]) -> list[bytes]:
        begun = [] if self._stage is not None else [*self._begin()]
        assert self._stage is not None
        made = self._stage.take(lines)
        return [*begun, *made] if begun or not isinstance(made, list) else made

    def end(self) -> Iterator[tuple[Any, list[bytes]]]:
        """The lines that the reducer writes at its end, under a key after the last one."""
        begun = [] if self._stage is not None else [*self._begin()]
        assert self._stage is not None
        if lines := [*begun, *self._stage.end()]:
            yield self._key + b"\0", lines

    def _begin(self) -> Iterable[bytes]:
        self._stage = key_stage("reducer", *self._program.step("reducer", self._plan.number))
        return self._stage.start()


def first_of(pair: BytesPair) -> bytes:
    """The sort key for pairs, if the reducer reads no keys."""
    return pair[0]


def unbundled(place: PlaceOfStep, bundles: Iterable[list[bytes]]) -> list[bytes]:
    """The reduce function of a step without a reducer."""
    return [*chain.from_iterable(bundles)]
