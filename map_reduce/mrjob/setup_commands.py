"""Runs the ``--setup`` commands before a worker process starts its tasks.

In a command such as ``--setup 'export PYTHONPATH=$PYTHONPATH:lib.tar.gz#/'``, a path that contains
``#`` refers to a file on the client. The file is uploaded, and the path is replaced by its new
location::

    path#name     a file        dir/#name     a folder        lib.tar.gz#name/     extracted

The commands run once per worker process, as a single shell script in the program's working
directory. The program inherits the variables that they export, and can import modules from
``PYTHONPATH`` and from an activated virtual environment.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import site
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

from map_reduce.errors import ConfigError
from map_reduce.mrjob.util import expand_path
from map_reduce.system import processes, reject_on_windows
from map_reduce.system.files import lock_file

SHELL = "/bin/sh -e"


ERROR_CHARACTERS = 2_000
"""Number of trailing output characters to include in the error if a setup command fails."""


_QUOTED = r"""'[^']*'|"(?:[^"\\]|\\.)*\""""


_PATH = r"(?:[A-Za-z][\w.+-]*://(?:[^'\"\s\\#]|\\.)+|(?:[^'\":=\s\\#]|\\.)+)"


_NAME = r"(?:[^'\":;><|=/#\s\\]|\\.)*"


_WORD = re.compile(rf"({_QUOTED})|({_PATH})#({_NAME})(/?)", re.DOTALL)


_DUMP_ENVIRONMENT = """
import json, os, sys
with open(sys.argv[1], "w") as file:
    json.dump(dict(os.environ), file)
"""

_SHELL_VARIABLES = ("MRJOB_SETUP_FOLDER", "PWD", "OLDPWD", "SHLVL", "_")


class SetupCommands:
    """A job's setup commands and the files that they need.

    Attributes:
        files, folders, archives: the uploads, each in the form ``path#name``.
    """

    def __init__(self, commands: Iterable[str], shell: str | None = None) -> None:
        self.files: list[str] = []
        self.folders: list[str] = []
        self.archives: list[str] = []
        self._shell = shlex.split(shell or SHELL)
        self._names: set[str] = set()
        self._lines = [_WORD.sub(self._replace_path, command) for command in commands]

    def __bool__(self) -> bool:
        return bool(self._lines)

    def _replace_path(self, match: re.Match[str]) -> str:
        quoted, path, name, unpacked = match.groups()
        if quoted:
            return str(quoted)
        path = expand_path(re.sub(r"\\(.)", r"\1", path))
        name = re.sub(r"\\(.)", r"\1", name) or self._new_name(path)
        self._names.add(name)
        kind = self.files
        if path.endswith("/"):
            kind = self.folders
            unpacked = "/"
        elif unpacked:
            kind = self.archives
        kind.append(f"{path}#{name}")
        return f'"$MRJOB_SETUP_FOLDER"/{shlex.quote(name)}{unpacked}'

    def _new_name(self, path: str) -> str:
        """Return the file's base name, with a numeric prefix if that name is already taken."""
        own = name = os.path.basename(path.rstrip("/"))
        number = 1
        while name in self._names:
            number += 1
            name = f"{number}-{own}"
        return name

    def run(self, folder: Path, shared: Path) -> None:
        """Run the commands in ``folder``, and adopt the environment variables that they export.

        Args:
            shared: a folder that all of the node's processes can access. A lock file in it lets
                only one process run its commands at a time, since they might write to the same
                location.

        Raises:
            ConfigError: a command failed. The message contains its output.
        """
        reject_on_windows("--setup, which needs a shell,")
        dump_file = folder / ".environment-after-setup"
        dump_command = shlex.join([sys.executable, "-ISc", _DUMP_ENVIRONMENT, str(dump_file)])
        script = "\n".join([*self._lines, f"cd {shlex.quote(str(folder))}", dump_command])
        # Use a separate lock file, because the node locks the folder itself to protect it from
        # cleanup.
        lock = os.open(shared / "setup.lock", os.O_RDONLY | os.O_CREAT, 0o600)
        try:
            lock_file(lock, wait=True)
            done = subprocess.run(
                [*self._shell, "-c", script],
                cwd=folder,
                env={**os.environ, "MRJOB_SETUP_FOLDER": str(folder)},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
        except OSError as error:
            raise ConfigError(f"the --setup commands could not be started: {error}") from error
        finally:
            os.close(lock)
        output = done.stdout.decode("utf-8", "replace").strip()
        if done.returncode or not dump_file.exists():
            raise ConfigError(
                f"a --setup command exited with status {done.returncode}"
                f"{': ' if output else ''}{output[-ERROR_CHARACTERS:]}\n"
                f"  the commands: {'; '.join(self._lines)}"
            )
        if output:
            print(output, file=sys.stderr)
        after = json.loads(dump_file.read_bytes())
        dump_file.unlink()
        adopt_environment(
            {name: value for name, value in after.items() if name not in _SHELL_VARIABLES}
        )


def adopt_environment(variables: Mapping[str, str]) -> None:
    """Apply environment variables as if this process had been started with them."""
    environment = variables.get("VIRTUAL_ENV")
    if environment and environment != os.environ.get("VIRTUAL_ENV"):
        version = f"python{sys.version_info[0]}.{sys.version_info[1]}"
        site.addsitedir(os.path.join(environment, "lib", version, "site-packages"))
    paths = variables.get("PYTHONPATH", "").split(os.pathsep)
    sys.path[:0] = [path for path in paths if path and path not in sys.path]
    os.environ.update(variables)
    processes.apply_time_zone()
