"""Run a MariaDB server with its default settings, which listens only on a Unix socket."""

from __future__ import annotations

import contextlib
import getpass
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

TIMEOUT_S = 60
POLL_S = 0.05


def find_program() -> Path:
    """Return the path of ``mariadbd``, or exit if MariaDB is not installed."""
    program = shutil.which("mariadbd") or shutil.which("mariadbd", path="/usr/sbin")
    if program is None:
        packages = "mariadb-server-core mariadb-client-core"
        sys.exit(f"MariaDB is not installed. On Debian: apt install {packages}")
    return Path(program).resolve()


@contextlib.contextmanager
def mariadb_server() -> Iterator[tuple[str, int]]:
    """Run a new server during a block, and yield its URL and its process ID."""
    program = find_program()
    # Only this folder's owner can reach the socket, so the server needs no password.
    with tempfile.TemporaryDirectory(prefix="mariadb-", dir="/tmp") as folder:
        options = ["--no-defaults", f"--datadir={folder}/data", f"--user={getpass.getuser()}"]
        installer = program.parents[1] / "bin/mariadb-install-db"
        subprocess.run([installer, *options], capture_output=True, check=True)
        log = Path(folder, "log")
        log.touch()
        options += "--skip-networking", "--skip-grant-tables", f"--socket={folder}/socket"
        # The shell detaches the server, or lib.usage would count it as one of the clients.
        command = ["sh", "-c", '"$@" >log 2>&1 & echo $!', "sh", str(program), *options]
        server = psutil.Process(int(subprocess.check_output(command, cwd=folder)))
        try:
            deadline_s = time.monotonic() + TIMEOUT_S
            while "ready for connections" not in log.read_text():
                if time.monotonic() > deadline_s or not _is_alive(server):
                    sys.exit(f"MariaDB did not start:\n{log.read_text()}")
                time.sleep(POLL_S)
            yield f"mysql+pymysql://bench@localhost/test?unix_socket={folder}/socket", server.pid
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):
                server.kill()
            while _is_alive(server):
                time.sleep(POLL_S)


def _is_alive(process: psutil.Process) -> bool:
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False
