"""Runs a real MySQL or MariaDB server on a Unix socket, with its data in a private folder."""

from __future__ import annotations

import contextlib
import getpass
import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from waiting import WAIT_S, eventually

PROGRAM_VARIABLES = {"mariadb": "MARIADB_PROGRAM", "mysql": "MYSQL_PROGRAM"}
"""Environment variables with the paths of the servers. ``scripts/suites/postgres`` sets them."""

USER = "tests"

_OPTIONS = {
    "mariadb": ["--innodb-log-file-size=16M"],
    "mysql": [
        "--innodb-redo-log-capacity=16M",
        "--performance-schema=off",
        "--sync-binlog=0",
        # The X plugin would listen on a port and a socket of its own.
        "--loose-mysqlx=off",
    ],
}


@contextlib.contextmanager
def mysql_server(name: str) -> Iterator[str]:
    """Run a new server, and yield the URL of its empty database, for PyMySQL.

    Args:
        name: "mariadb" or "mysql".
    """
    program = Path(os.environ[PROGRAM_VARIABLES[name]]).resolve()
    # The path of a Unix socket must be short.
    folder = Path(tempfile.mkdtemp(prefix=f"{name}-", dir="/tmp"))
    password = secrets.token_hex()
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder)
        options = [
            "--no-defaults",
            f"--datadir={folder / 'data'}",
            f"--tmpdir={folder}",
            f"--user={getpass.getuser()}",
            "--innodb-buffer-pool-size=64M",
            "--innodb-flush-log-at-trx-commit=0",
            *_OPTIONS[name],
        ]
        _initialize(name, program, options)
        (folder / "init.sql").write_text(
            "create database tests;\n"
            f"create user {USER}@localhost identified by '{password}';\n"
            f"grant all on *.* to {USER}@localhost with grant option;\n"
        )
        options += "--skip-networking", f"--socket={folder / 'socket'}"
        log = folder / "log"
        with log.open("wb") as output:
            command = [program, *options, f"--init-file={folder / 'init.sql'}"]
            process = subprocess.Popen(command, stdout=output, stderr=output)
        stack.callback(process.wait, WAIT_S)
        stack.callback(process.kill)

        def is_ready() -> bool:
            assert process.poll() is None, log.read_text()
            return "ready for connections" in log.read_text()

        eventually(is_ready, what=f"the start of {program}")
        yield f"mysql+pymysql://{USER}:{password}@localhost/tests?unix_socket={folder / 'socket'}"


def _initialize(name: str, program: Path, options: list[str]) -> None:
    """Create the data folder."""
    if name == "mariadb":
        installer = program.parents[1] / "bin/mariadb-install-db"
        command = [installer, *options, "--skip-test-db", "--skip-name-resolve"]
    else:
        command = [program, *options, "--initialize-insecure"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)
    assert done.returncode == 0, done.stdout + done.stderr
