"""Runs a real MariaDB server on a Unix socket, with its data in a private temporary folder."""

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

PROGRAM_VARIABLE = "MARIADB_PROGRAM"
"""Environment variable with the path of ``mariadbd``. ``scripts/suites/postgres`` sets it."""

USER = "tests"


@contextlib.contextmanager
def mariadb_server() -> Iterator[str]:
    """Run a new server, and yield the URL of its empty database, for PyMySQL."""
    program = Path(os.environ[PROGRAM_VARIABLE]).resolve()
    # The path of a Unix socket must be short.
    folder = Path(tempfile.mkdtemp(prefix="mariadb-", dir="/tmp"))
    password = secrets.token_hex()
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder)
        options = [
            "--no-defaults",
            f"--datadir={folder / 'data'}",
            f"--tmpdir={folder}",
            f"--user={getpass.getuser()}",
            "--innodb-log-file-size=16M",
            "--innodb-flush-log-at-trx-commit=0",
        ]
        installer = program.parents[1] / "bin/mariadb-install-db"
        done = subprocess.run(
            [installer, *options, "--skip-test-db", "--skip-name-resolve"],
            capture_output=True,
            text=True,
            timeout=WAIT_S,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        (folder / "init.sql").write_text(
            "create database tests;\n"
            f"grant all on *.* to {USER}@localhost identified by '{password}' with grant option;\n"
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

        eventually(is_ready, what="the start of MariaDB")
        yield f"mysql+pymysql://{USER}:{password}@localhost/tests?unix_socket={folder / 'socket'}"
