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

import fcntl
import json
import math
import os
import re
import shlex
import shutil
import site
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import chain
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Protocol

from map_reduce.client.inputs.kinds import local_path
from map_reduce.counters import Begun, PerTask, beginning, counter, origin
from map_reduce.errors import ConfigError, InputMissingError
from map_reduce.mrjob.compat import variables_of
from map_reduce.mrjob.options import joined_variables
from map_reduce.mrjob.protocol import TAB, TextValueProtocol
from map_reduce.mrjob.step import MRStep
from map_reduce.mrjob.util import expand_path
from map_reduce.readers.storage.local import is_address
from map_reduce.tuples import NamedTuple

if TYPE_CHECKING:
    from map_reduce.mrjob.job import MRJob


UNPACKED = {".zip": "zip", ".tar": "tar", ".tar.gz": "gztar", ".tgz": "gztar", ".jar": "zip"}
UNPACKED |= {".tar.bz2": "bztar", ".tar.xz": "xztar"}


class SentFile(NamedTuple):
    """A file, folder or archive, with its name in the tasks' working folder."""

    name: str
    path: str
    data: bytes | None  # None: it is read in place
    mode: int
    unpacks: bool = False


class SentFiles:
    """All files of a job.

    Args:
        files, folders, archives: paths on this machine. ``path#name`` sets another name.
        options: paths in the program's options.
        setup: setup commands. Files that they name are copied, as they can change them.
        in_place: whether the workers see this machine's files.

    Raises:
        InputMissingError: there is no such file.
        ConfigError: two have the same name.
    """

    def __init__(
        self,
        files: Iterable[str] = (),
        folders: Iterable[str] = (),
        archives: Iterable[str] = (),
        options: Iterable[str] = (),
        setup: SetupCommands | None = None,
        *,
        in_place: bool = False,
    ) -> None:
        self._files: dict[str, SentFile] = {}
        self.names: dict[str, str] = {}
        """The names of files in options, by their paths."""
        self._in_place = in_place
        for given in files:
            self._add(*named(given))
        for given in options:
            path, name = named(given)
            self.names[given] = self._add(path, name)
        for given in archives:
            path, name = named(given)
            self._add(path, name, unpacks=True)
        for given in folders:
            self._add_folder(*named(given), links=in_place)
        if setup is None:
            return
        for given in setup.files:
            self._add(*named(given), copies=True, mode=0o700)
        for given in setup.archives:
            self._add(*named(given), unpacks=True)
        for given in setup.folders:
            self._add_folder(*named(given), links=False)

    def __bool__(self) -> bool:
        return bool(self._files)

    def _add_folder(self, path: str, name: str, *, links: bool) -> None:
        if links:
            self._add(path, name)
            return
        if not os.path.isdir(path):
            raise InputMissingError(f"the folder {path!r}, which the program needs, does not exist")
        for folder, _, inside in os.walk(path):
            for file in inside:
                whole = os.path.join(folder, file)
                self._add(whole, os.path.join(name, os.path.relpath(whole, path)), copies=True)

    def _add(
        self,
        path: str,
        name: str,
        *,
        unpacks: bool = False,
        copies: bool = False,
        mode: int = 0o600,
    ) -> str:
        path = local_path(path)
        stored = is_address(path)
        whole = path if stored else os.path.abspath(path)
        former = self._files.get(name)
        if former is not None:
            if former.path != whole:
                raise ConfigError(
                    f"both {former.path!r} and {whole!r} have the name {name!r} in the program's "
                    f"folder; rename one of them: {path}#other"
                )
            return name
        if stored:
            from map_reduce.readers.storage.remote import (
                pieces_at,  # late: few files come from stores
            )

            self._files[name] = SentFile(name, whole, b"".join(pieces_at(path)), mode, unpacks)
            return name
        try:
            mode |= os.stat(whole).st_mode & 0o777
            data = None if self._in_place and not copies else Path(whole).read_bytes()
        except OSError as error:
            raise InputMissingError(
                f"{path!r}, which the program needs, cannot be read: {error.strerror}"
            ) from error
        self._files[name] = SentFile(name, whole, data, mode, unpacks)
        return name

    def places(self, folder: Path) -> Mapping[str, str]:
        """The places of the files that options name, in this folder."""
        return {path: str(folder / name) for path, name in self.names.items()}

    def put_into(self, folder: Path) -> None:
        for file in self._files.values():
            target = folder / file.name
            target.parent.mkdir(parents=True, exist_ok=True)
            if file.unpacks:
                self._unpack(file, target)
            elif file.data is None:
                target.symlink_to(file.path)
            else:
                target.write_bytes(file.data)
                target.chmod(file.mode)

    def _unpack(self, file: SentFile, target: Path) -> None:
        import shutil  # late: few jobs have archives
        import tarfile

        ending = next((end for end in UNPACKED if file.path.endswith(end)), "")
        if not ending:
            raise ConfigError(
                f"{file.path!r} is not an archive: its name ends in none of {', '.join(UNPACKED)}"
            )
        packed = Path(file.path)
        if file.data is not None:
            packed = target.with_name(f"{target.name}.packed")
            packed.write_bytes(file.data)
        if UNPACKED[ending] != "zip" and hasattr(tarfile, "data_filter"):
            shutil.unpack_archive(packed, target, UNPACKED[ending], filter="data")
        else:
            shutil.unpack_archive(packed, target, UNPACKED[ending])
        if file.data is not None:
            packed.unlink()


def named(given: str) -> tuple[str, str]:
    """Split a path into the path itself and its name: the part after ``#``, or its own name."""
    path, _, name = given.partition("#")
    path = os.path.expanduser(os.path.expandvars(path))
    return path, name or os.path.basename(path.rstrip("/"))


# ------------------------------------------------------------------ commands of --setup


SHELL = "/bin/sh -e"
ERROR_CHARACTERS = 2_000
"""How much of the commands' last output is added to the message if one fails."""

_QUOTED = r"""'[^']*'|"(?:[^"\\]|\\.)*\""""
_PATH = r"(?:[A-Za-z][\w.+-]*://(?:[^'\"\s\\#]|\\.)+|(?:[^'\":=\s\\#]|\\.)+)"
_NAME = r"(?:[^'\":;><|=/#\s\\]|\\.)*"
_WORD = re.compile(rf"({_QUOTED})|({_PATH})#({_NAME})(/?)", re.DOTALL)

_TELL = """
import json, os, sys
with open(sys.argv[1], "w") as file:
    json.dump(dict(os.environ), file)
"""


class SetupCommands:
    """The setup commands of a job, and the files that they need.

    Attributes:
        files, folders, archives: each as ``path#name``.
    """

    def __init__(self, commands: Iterable[str], shell: str | None = None) -> None:
        self.files: list[str] = []
        self.folders: list[str] = []
        self.archives: list[str] = []
        self._shell = shlex.split(shell or SHELL)
        self._names: set[str] = set()
        self._lines = [_WORD.sub(self._placed, command) for command in commands]

    def __bool__(self) -> bool:
        return bool(self._lines)

    def _placed(self, found: re.Match[str]) -> str:
        quoted, path, name, unpacked = found.groups()
        if quoted:
            return str(quoted)
        path = expand_path(re.sub(r"\\(.)", r"\1", path))
        name = re.sub(r"\\(.)", r"\1", name) or self._new_name(path)
        self._names.add(name)
        kind = self.files
        if path.endswith("/"):
            kind, unpacked = self.folders, "/"
        elif unpacked:
            kind = self.archives
        kind.append(f"{path}#{name}")
        return f'"$MRJOB_SETUP_FOLDER"/{shlex.quote(name)}{unpacked}'

    def _new_name(self, path: str) -> str:
        """The file's own name, or another one if that is taken."""
        own = name = os.path.basename(path.rstrip("/"))
        number = 1
        while name in self._names:
            number += 1
            name = f"{number}-{own}"
        return name

    def run(self, folder: Path, shared: Path) -> None:
        """Run the commands in this folder, and adopt their environment variables.

        Args:
            shared: a folder that all processes of the node see. It serves as a lock: one process at
                a time runs its commands, since they can write to the same place.

        Raises:
            ConfigError: a command has failed; the error contains its output.
        """
        told = folder / ".environment-after-setup"
        tell = shlex.join([sys.executable, "-ISc", _TELL, str(told)])
        script = "\n".join([*self._lines, f"cd {shlex.quote(str(folder))}", tell])
        lock = os.open(shared, os.O_RDONLY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            done = subprocess.run(
                [*self._shell, "-c", script],
                cwd=folder,
                env={**os.environ, "MRJOB_SETUP_FOLDER": str(folder)},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
        except OSError as error:
            raise ConfigError(f"the commands of --setup could not be started: {error}") from error
        finally:
            os.close(lock)
        said = done.stdout.decode("utf-8", "replace").strip()
        if done.returncode or not told.exists():
            raise ConfigError(
                f"a command of --setup ended with status {done.returncode}"
                f"{': ' if said else ''}{said[-ERROR_CHARACTERS:]}\n"
                f"  the commands: {'; '.join(self._lines)}"
            )
        if said:
            print(said, file=sys.stderr)
        after = json.loads(told.read_text())
        told.unlink()
        enter({name: value for name, value in after.items() if name not in _OF_SHELLS})


_OF_SHELLS = ("MRJOB_SETUP_FOLDER", "PWD", "OLDPWD", "SHLVL", "_")


def enter(variables: Mapping[str, str]) -> None:
    """Adopt variables as if this process had been started with them."""
    environment = variables.get("VIRTUAL_ENV")
    if environment and environment != os.environ.get("VIRTUAL_ENV"):
        version = f"python{sys.version_info[0]}.{sys.version_info[1]}"
        site.addsitedir(os.path.join(environment, "lib", version, "site-packages"))
    paths = variables.get("PYTHONPATH", "").split(os.pathsep)
    sys.path[:0] = [path for path in paths if path and path not in sys.path]
    os.environ.update(variables)
    time.tzset()


# ----------------------------------------------------------------------
# Runs the functions and commands of a program in a task: they read and write lines.
#
# The *stage* of a mapper gets one line at a time, that of a combiner or reducer one key at a
# time::
#
#     lines ─▶ [pre-filter] ─▶ mapper ─▶ lines ─▶ [combiner] ─▶ by key ─▶ [pre-filter] ─▶ reducer
#
# Between mapper and reducer, a line is a key and a value: the text before and after its first
# tab. The program's functions read and write lines through its protocols. Shell commands get
# unchanged lines. A thread reads all output of a command, so neither side blocks the other. A
# command runs as long as its task, and starts before the first line.


ERROR_LINES = 10
"""How many of a command's last error lines are added to the message if it fails."""

_COUNTED = re.compile(rb"reporter:counter:([^,]+),([^,]+),(-?\d+)\s*$")
_STATUS = b"reporter:status:"


class Command:
    """A shell command for one task.

    Args:
        text: the text of the command.
        may_fail: whether to ignore its exit status, as in a pipe.
    """

    def __init__(self, text: str, *, may_fail: bool = False) -> None:
        self._text = text
        self._may_fail = may_fail
        self._made: deque[bytes] = deque()
        self._told: deque[bytes] = deque(maxlen=ERROR_LINES)
        self._counts: deque[tuple[str, int]] = deque()
        self._process: subprocess.Popen[bytes] | None = None
        self._threads: list[threading.Thread] = []
        self._reads = True  # until it closes its input

    def start(self) -> Iterable[bytes]:
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", self._text],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        for read, stream in (
            (self._read, self._process.stdout),
            (self._hear, self._process.stderr),
        ):
            thread = threading.Thread(target=read, args=(stream,), daemon=True)
            thread.start()
            self._threads.append(thread)
        return ()

    def feed(self, line: bytes) -> Iterator[bytes]:
        assert self._process is not None
        assert self._process.stdin is not None
        if self._reads:
            try:
                self._process.stdin.write(line + b"\n")
            except BrokenPipeError:  # for example ``head``, which has read enough
                self._reads = False
        return self._written()

    def end(self) -> Iterator[bytes]:
        """Close the command's input. Returns the rest of its output.

        Raises:
            RuntimeError: the command has failed.
        """
        process = self._process
        assert process is not None
        assert process.stdin is not None
        try:
            process.stdin.close()
        except BrokenPipeError:
            self._reads = False
        for thread in self._threads:
            thread.join()
        status = process.wait()
        for stream in (process.stdout, process.stderr):
            assert stream is not None
            stream.close()
        while self._counts:
            name, amount = self._counts.popleft()
            counter(name).add(amount)
        if status and not self._may_fail:
            told = b"".join(self._told).decode("utf-8", "replace").rstrip()
            how = f"ended with status {status}" if status > 0 else f"was killed by signal {-status}"
            if status == 1 and not told and "grep" in self._text:
                told = "this is grep's status if no line matches; add `|| true` to accept it"
            raise RuntimeError(f"the command {self._text!r} {how}{': ' if told else ''}{told}")
        return self._written()

    def _written(self) -> Iterator[bytes]:
        while self._made:
            yield self._made.popleft()

    def _read(self, stream: IO[bytes]) -> None:
        for line in stream:
            self._made.append(line.rstrip(b"\r\n"))

    def _hear(self, stream: IO[bytes]) -> None:
        for line in stream:
            if found := _COUNTED.match(line):
                group, name, amount = found.groups()
                self._counts.append((f"{group.decode()},{name.decode()}", int(amount)))
                continue
            self._told.append(line)
            sys.stderr.write(line.removeprefix(_STATUS).decode("utf-8", "replace"))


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
