"""Runs loads on a ring of real nodes, injects one fault into each, and checks the table."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from map_reduce.testing.cluster import ChaosCluster
from simulation.real_loads import script
from simulation.real_rings.records import SETTINGS

NODES = 3
ROWS = 60_000
TABLE = "chaos_load"
STAGING_PREFIX = "_map_reduce_load_"
NEW_ROWS = [(number, f"row {number}") for number in range(ROWS)]

MODES = tuple(script.ARGUMENTS)

LATE_FAULTS = ("transaction", "commit")
"""These kill the script after the last row has been produced. "transaction" kills it as soon as it
changes the table, and "commit" after a further random delay."""

FAULTS = ("worker", "master", "script", "node", *LATE_FAULTS)
"""What is killed."""

COMMIT_DELAY_S_MAX = 0.6
"""The longest delay of the "commit" fault, which is about the duration of the transaction."""

STEP_S_MAX = 120.0
"""Timeout for a script's next step. A longer wait is a hang, even on a busy machine."""

FINAL_PHASES = ("done", "failed", "cancelled")

Rows = Sequence[tuple[Any, ...]]


class BrokenLoadError(Exception):
    """Raised if a load hangs or fails, or leaves wrong rows or staged batches behind."""


@dataclass(frozen=True)
class Load:
    """A load and its fault. Without a fault, the load only shows that leftovers are removed."""

    fault: str | None
    mode: str
    has_table: bool
    pause_row: int

    def __str__(self) -> str:
        table = "an existing" if self.has_table else "a new"
        return f"{self.mode} to {table} table, fault {self.fault} at row {self.pause_row}"

    @property
    def has_key(self) -> bool:
        return "key" in script.ARGUMENTS[self.mode]

    def list_old_rows(self) -> Rows | None:
        """Return the table's rows before the load. With a key, half are absent from the load."""
        if not self.has_table:
            return None
        numbers = range(-ROWS // 2, ROWS // 2) if self.has_key else range(-2, 0)
        # The load does not change the rows with odd numbers.
        return [(number, f"row {number}" if number % 2 else "old", "old") for number in numbers]

    def list_new_rows(self) -> Rows:
        """Return the table's rows after the load, which omits the column ``origin``."""
        old = self.list_old_rows()
        if old is None:
            return NEW_ROWS
        origins = {number: origin for number, _, origin in old}
        kept = [] if self.mode.endswith("overwrite") else [row for row in old if row[0] < 0]
        return [*kept, *((number, label, origins.get(number, "new")) for number, label in NEW_ROWS)]


def run_loads(url: str, count: int, seed: int, modes: Sequence[str] = MODES) -> Iterator[str]:
    """Run ``count`` loads with faults into the table ``chaos_load``, and yield each outcome.

    Raises:
        BrokenLoadError: a check failed.
    """
    with ChaosCluster(NODES, seed=seed, settings=SETTINGS) as cluster:
        loader = _Loader(url, cluster)
        draw = cluster.draw
        for fault in itertools.islice(itertools.cycle(FAULTS), count):
            row = ROWS - 1 if fault in LATE_FAULTS else draw.randrange(ROWS)
            has_table = fault == "transaction" or draw.random() < 0.7
            load = Load(fault, draw.choice(modes), has_table, pause_row=row)
            yield f"{load}: {loader.play(load)}"
        loader.check_cleanup()


def _wait_until(is_done: Callable[[], bool], what: str) -> None:
    deadline_s = time.monotonic() + STEP_S_MAX
    while not is_done():
        if time.monotonic() > deadline_s:
            raise BrokenLoadError(f"{what} did not happen within {STEP_S_MAX:g} s")
        time.sleep(script.POLL_S)


def _is_being_changed(connection: sa.Connection) -> bool:
    """Return whether a load has started to write to the table, even if it has not committed."""
    if connection.dialect.name == "sqlite":
        return os.path.exists(f"{connection.engine.url.database}-journal")
    with connection.begin():
        if connection.dialect.name == "postgresql":
            query = (
                "select 1 from pg_locks "
                f"where relation = '{TABLE}'::regclass and mode = 'RowExclusiveLock'"
            )
        else:
            connection.exec_driver_sql("set transaction isolation level read uncommitted")
            query = f"select 1 from {TABLE} where id = 0 and label <> 'old'"
        return connection.exec_driver_sql(query).first() is not None


class _Loader:
    """Plays loads into one database."""

    def __init__(self, url: str, cluster: ChaosCluster) -> None:
        self._url = url
        self._cluster = cluster
        # A prepared statement would stay in a pooler's session.
        arguments = {"prepare_threshold": None} if "+psycopg:" in url else {}
        self._engine = sa.create_engine(url, poolclass=sa.NullPool, connect_args=arguments)

    def play(self, load: Load) -> str:
        """Run a load, check the table, and describe the outcome."""
        old = load.list_old_rows()
        complete = load.list_new_rows()
        self._reset_table(old, has_key=load.has_key)
        done = self._run_script(load)
        self._cluster.heal()
        self._cluster.await_copies()
        is_killed = load.fault in ("script", *LATE_FAULTS) and done.returncode == -signal.SIGKILL
        if not is_killed and (done.returncode, done.stdout) != (0, f"{ROWS}\n"):
            raise BrokenLoadError(f"{load}: the script has failed:\n{done.stdout}{done.stderr}")
        found = self._read_table()
        if found == complete:
            return "exact rows"
        if found == old and is_killed:
            return "unchanged"
        raise BrokenLoadError(f"{load}: wrong rows; {len(found or [])} for {len(complete)}")

    def check_cleanup(self) -> None:
        """Check that a load without a fault removes the batches of all killed loads."""
        self.play(Load(None, "append", has_table=False, pause_row=0))
        self._reset_table(None)
        names = sa.inspect(self._engine).get_table_names()
        if self._engine.name == "sqlite":
            names += os.listdir(Path(str(self._engine.url.database)).parent)
        if leftovers := [name for name in names if STAGING_PREFIX in name]:
            raise BrokenLoadError(f"staged batches are left: {leftovers}")

    def _reset_table(self, rows: Rows | None, *, has_key: bool = False) -> None:
        table = sa.Table(
            TABLE,
            sa.MetaData(),
            sa.Column("id", sa.Integer, primary_key=has_key, autoincrement=False),
            sa.Column("label", sa.String(20)),
            sa.Column("origin", sa.String(20), nullable=False, server_default="new"),
        )
        with self._engine.begin() as connection:
            table.drop(connection, checkfirst=True)
            if rows is not None:
                table.create(connection)
                names = table.columns.keys()
                values = [dict(zip(names, row, strict=True)) for row in rows]
                connection.execute(table.insert(), values)

    def _read_table(self) -> Rows | None:
        with self._engine.connect() as connection:
            if not sa.inspect(connection).has_table(TABLE):
                return None
            return [*map(tuple, connection.exec_driver_sql(f"select * from {TABLE} order by id"))]

    def _await_changes(self, process: subprocess.Popen[str]) -> None:
        """Wait until the script's transaction changes the existing table, or the script exits."""
        with self._engine.connect() as connection:
            _wait_until(
                lambda: process.poll() is not None or _is_being_changed(connection),
                "the transaction",
            )

    def _run_script(self, load: Load) -> subprocess.CompletedProcess[str]:
        node = self._cluster.draw.choice(self._cluster.running)
        with tempfile.TemporaryDirectory(prefix="load-", ignore_cleanup_errors=True) as folder:
            arguments = node.address, folder, TABLE, load.mode, ROWS, load.pause_row
            command = [sys.executable, script.__file__, *map(str, arguments)]
            environment = os.environ | {"DATABASE_URL": self._url, "TMPDIR": folder}
            pipe = subprocess.PIPE
            with subprocess.Popen(
                command, env=environment, stdout=pipe, stderr=pipe, text=True
            ) as process:
                try:
                    self._inject(load, process, Path(folder))
                    stdout, stderr = process.communicate(timeout=STEP_S_MAX)
                except subprocess.TimeoutExpired:
                    raise BrokenLoadError(f"{load}: the script hangs") from None
                finally:
                    process.kill()
            # A killed script's job continues. It must not change the table later.
            _wait_until(lambda: not self._list_running_jobs(), "the end of the job")
        return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)

    def _list_running_jobs(self) -> list[str]:
        with self._cluster.server() as server:
            return [job.id for job in server.jobs() if job.phase not in FINAL_PHASES]

    def _inject(self, load: Load, process: subprocess.Popen[str], folder: Path) -> None:
        fault = load.fault
        cluster = self._cluster
        paused = folder / "paused"
        _wait_until(lambda: paused.exists() or process.poll() is not None, "the pause")
        if process.poll() is not None:
            return
        if fault == "worker":
            os.kill(int(paused.read_text()), signal.SIGKILL)
        elif fault == "node":
            cluster.kill_random()
        elif fault == "master":
            [job_id] = self._list_running_jobs()
            cluster.kill(cluster.master_of(job_id))
        elif fault == "script":
            process.kill()
        (folder / "resume").touch()
        if fault not in LATE_FAULTS:
            return
        if load.has_table:
            self._await_changes(process)
        if fault == "commit":
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(cluster.draw.uniform(0, COMMIT_DELAY_S_MAX))
        process.kill()
