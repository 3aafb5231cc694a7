"""Runs the shell commands of a step in the working folder of its task."""

from __future__ import annotations

import fcntl
import json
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
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import IO, NamedTuple

from map_reduce.client.inputs.file_listing import local_path
from map_reduce.counters import counter
from map_reduce.errors import ConfigError, InputMissingError
from map_reduce.mrjob.util import expand_path
from map_reduce.readers.storage.local import is_address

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
            from map_reduce.readers.storage.remote import pieces_at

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
