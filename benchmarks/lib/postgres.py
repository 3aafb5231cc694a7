"""Run a PostgreSQL server with its default settings, which listens only on a Unix socket."""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path


def find_programs() -> Path:
    """Return the folder of ``initdb``, or exit if PostgreSQL is not installed."""
    in_debian = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    program = shutil.which("initdb") or next(reversed(in_debian), None)
    if program is None:
        sys.exit("PostgreSQL is not installed. On Debian: apt install postgresql")
    return Path(program).resolve().parent


@contextlib.contextmanager
def postgres_server() -> Iterator[tuple[str, int]]:
    """Run a new server during a block, and yield its URL and its process ID."""
    programs = find_programs()
    # PostgreSQL refuses to run as root.
    user = pwd.getpwnam("nobody").pw_uid if os.geteuid() == 0 else None
    # Only this folder's owner can reach the socket, so the server needs no password.
    with tempfile.TemporaryDirectory(prefix="postgres-", dir="/tmp") as folder:
        if user is not None:
            os.chown(folder, user, -1)

        def run(program: str, *arguments: str) -> None:
            command = [str(programs / program), "--pgdata=data", *arguments]
            subprocess.run(command, cwd=folder, user=user, stdout=subprocess.DEVNULL, check=True)

        run("initdb", "--username=bench", "--auth=trust", "--no-locale", "--encoding=UTF8")
        settings = f"--listen_addresses= --unix_socket_directories={folder} --port=5432"
        run("pg_ctl", "start", "--log=log", f"--options={settings}")
        try:
            pid = int(Path(folder, "data/postmaster.pid").read_text().split()[0])
            yield f"postgresql+psycopg://bench@/postgres?host={folder}&port=5432", pid
        finally:
            run("pg_ctl", "stop", "--mode=immediate")
