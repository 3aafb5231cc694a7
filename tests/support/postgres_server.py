"""Runs a real PostgreSQL server on loopback, with its data in a temporary folder."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from waiting import WAIT_S, eventually

PROGRAMS_VARIABLE = "POSTGRES_PROGRAMS"
"""Environment variable that names the folder of ``initdb``. ``scripts/suites/postgres`` sets it."""

POOLER_VARIABLE = "POOLER_PROGRAM"

HOST = "127.0.0.1"
USER = "tests"
DATABASE = "postgres"


class PostgresServer:
    """A server that keeps its port and its data when it restarts.

    Attributes:
        settings: keyword arguments for the ``connect`` function of psycopg2, pg8000 and asyncpg.
        url: the same settings as a URL, for psycopg and SQLAlchemy.
    """

    def __init__(self, programs: Path, folder: Path) -> None:
        self._programs = programs
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None
        with socket.create_server((HOST, 0)) as listener:
            self._port = listener.getsockname()[1]
        # A superuser can run commands, so other users of this machine must not get in.
        self._password = secrets.token_hex()
        self.settings = {
            "host": HOST,
            "port": self._port,
            "user": USER,
            "password": self._password,
            "database": DATABASE,
        }
        self.url = f"postgresql://{USER}:{self._password}@{HOST}:{self._port}/{DATABASE}"
        # PostgreSQL refuses to run as root.
        self._account: dict[str, Any] = {}
        if os.geteuid() == 0:
            import pwd

            nobody = pwd.getpwnam("nobody")
            os.chown(folder, nobody.pw_uid, nobody.pw_gid)
            self._account = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}

    def initialize(self) -> None:
        """Create the data folder."""
        password_file = self._folder / "password"
        password_file.write_text(self._password)
        password_file.chmod(0o644)
        # The method scram-sha-256 would cost each connection several milliseconds.
        options = "--auth=password", "--pwfile=password", "--no-sync", "--no-locale"
        self._run("initdb", "--pgdata=data", f"--username={USER}", "--encoding=UTF8", *options)

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        settings = f"listen_addresses={HOST}", "unix_socket_directories=", "fsync=off"
        command = [self._programs / "postgres", "-D", "data", "-p", str(self._port)]
        command += (f"--{setting}" for setting in settings)
        with open(self._folder / "log", "ab") as log:
            self._process = subprocess.Popen(
                command, cwd=self._folder, stdout=log, stderr=log, **self._account
            )
        eventually(self._is_ready, what="the start of PostgreSQL")

    def stop(self) -> None:
        """Terminate all connections, and wait until the server has exited."""
        if self._process is not None:
            self._process.send_signal(signal.SIGINT)
            self._process.wait(WAIT_S)
            self._process = None

    def execute(self, statement: str) -> list[str]:
        """Run and commit SQL in a new connection, and return the rows of its result as lines."""
        options = "--no-psqlrc", "--quiet", "--no-align", "--tuples-only"
        return self._run("psql", *options, "--command", statement).splitlines()

    def terminate_connections(self) -> None:
        """Terminate the backends of all clients, and wait until they have exited."""
        self.execute(
            f"select pg_terminate_backend(pid, {WAIT_S * 1000}) from pg_stat_activity "
            "where backend_type = 'client backend' and pid <> pg_backend_pid()"
        )

    @contextlib.contextmanager
    def pooler(self, size: int = 20, *settings: str) -> Iterator[str]:
        """Run PgBouncer in transaction mode, with ``size`` server connections. Yield its URL."""
        with socket.create_server((HOST, 0)) as listener:
            port = listener.getsockname()[1]
        lines = (
            f"[databases]\n* = host={HOST} port={self._port}\n[pgbouncer]",
            f"listen_addr={HOST}\nlisten_port={port}\nunix_socket_dir=",
            "auth_type=plain\nauth_file=users\npool_mode=transaction",
            # Consecutive transactions then get different server processes, as in a busy pool.
            f"server_round_robin=1\ndefault_pool_size={size}",
            *settings,
        )
        files = {f"{port}.ini": "\n".join(lines), "users": f'"{USER}" "{self._password}"'}
        for name, text in files.items():
            (self._folder / name).write_text(f"{text}\n")
            (self._folder / name).chmod(0o644)
        log = self._folder / f"{port}.log"
        command = os.environ[POOLER_VARIABLE], f"{port}.ini"
        with log.open("wb") as output:
            process = subprocess.Popen(command, cwd=self._folder, stderr=output, **self._account)
        try:
            eventually(lambda: "process up" in log.read_text() or process.poll() is not None)
            assert process.poll() is None, log.read_text()
            yield self.url.replace(f":{self._port}/", f":{port}/")
        finally:
            process.kill()
            process.wait()

    def _is_ready(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, (self._folder / "log").read_text()
        lines = []
        with contextlib.suppress(FileNotFoundError):
            lines = (self._folder / "data/postmaster.pid").read_text().split()
        return lines[-1:] == ["ready"]

    def _run(self, program: str, *arguments: str) -> str:
        # The caller's own variables, such as PGHOSTADDR, could name another server.
        environment = {
            "PGHOST": HOST,
            "PGPORT": str(self._port),
            "PGUSER": USER,
            "PGPASSWORD": self._password,
            "PGDATABASE": DATABASE,
        }
        done = subprocess.run(
            [self._programs / program, *arguments],
            cwd=self._folder,
            env=environment,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            **self._account,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout


@contextlib.contextmanager
def postgres_server() -> Iterator[PostgresServer]:
    """Run a new server, and hide the ``PG…`` variables, which drivers read, while it runs."""
    # The server's user cannot enter pytest's temporary folders.
    folder = Path(tempfile.mkdtemp(prefix="postgres-", dir="/tmp"))
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder)
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name in [name for name in os.environ if name.startswith("PG")]:
            patch.delenv(name)
        # A folder on PATH can have links to only some of the programs.
        programs = Path(os.environ[PROGRAMS_VARIABLE], "initdb").resolve().parent
        server = PostgresServer(programs, folder)
        server.initialize()
        stack.callback(server.stop)
        server.start()
        yield server


needs_postgres = pytest.mark.skipif(
    PROGRAMS_VARIABLE not in os.environ, reason="scripts/suites/postgres runs this test"
)


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresServer]:
    """A server for one test file, which imports this fixture and is marked ``needs_postgres``."""
    with postgres_server() as server:
        yield server
