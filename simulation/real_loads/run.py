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
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import sqlalchemy as sa

from map_reduce.sql.staging import PREFIX
from map_reduce.testing.chaos_records import SETTINGS
from map_reduce.testing.cluster import ChaosCluster
from simulation.real_loads import script

NODES = 3
ROWS = 60_000
TABLE = "chaos_load"
OLD_ROWS = [(-2, "old"), (-1, "old")]
NEW_ROWS = [(number, f"row {number}") for number in range(ROWS)]

FAULTS = ("worker", "master", "script", "node", "commit")
"""What is killed. "commit" kills the script too, but after the last row has been produced."""

COMMIT_DELAY_S_MAX = 0.6
"""The longest delay of the "commit" fault, which is about the time of the last batch and commit."""

STEP_S_MAX = 120.0
"""Timeout for a script's next step. A longer wait is a hang, even on a busy machine."""

FINAL_PHASES = ("done", "failed", "cancelled")

Rows = list[tuple[int, str]]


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


def run_loads(url: str, count: int, seed: int) -> Iterator[str]:
    """Run ``count`` loads with faults into the table ``chaos_load``, and yield each outcome.

    Raises:
        BrokenLoadError: a check failed.
    """
    with ChaosCluster(NODES, seed=seed, settings=SETTINGS) as cluster:
        loader = _Loader(url, cluster)
        draw = cluster.draw
        for fault in itertools.islice(itertools.cycle(FAULTS), count):
            mode = draw.choice(("append", "overwrite"))
            row = ROWS - 1 if fault == "commit" else draw.randrange(ROWS)
            load = Load(fault, mode, has_table=draw.random() < 0.7, pause_row=row)
            yield f"{load}: {loader.play(load)}"
        loader.check_cleanup()


def _wait_until(is_done: Callable[[], bool], what: str) -> None:
    deadline_s = time.monotonic() + STEP_S_MAX
    while not is_done():
        if time.monotonic() > deadline_s:
            raise BrokenLoadError(f"{what} did not happen within {STEP_S_MAX:g} s")
        time.sleep(script.POLL_S)


class _Loader:
    """Plays loads into one database."""

    def __init__(self, url: str, cluster: ChaosCluster) -> None:
        self._url = url
        self._cluster = cluster
        self._engine = sa.create_engine(url, poolclass=sa.NullPool)
        columns = sa.Column("n", sa.Integer), sa.Column("label", sa.String(20))
        self._table = sa.Table(TABLE, sa.MetaData(), *columns)

    def play(self, load: Load) -> str:
        """Run a load, check the table, and describe the outcome."""
        self._reset_table(load.has_table)
        old = OLD_ROWS if load.has_table else None
        complete = [*(old or [] if load.mode == "append" else []), *NEW_ROWS]
        done = self._run_script(load)
        self._cluster.heal()
        self._cluster.await_copies()
        is_killed = load.fault in ("script", "commit") and done.returncode == -signal.SIGKILL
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
        self._table.drop(self._engine)
        names = sa.inspect(self._engine).get_table_names()
        if self._engine.name == "sqlite":
            names += os.listdir(Path(str(self._engine.url.database)).parent)
        if leftovers := [name for name in names if PREFIX in name]:
            raise BrokenLoadError(f"staged batches are left: {leftovers}")

    def _reset_table(self, has_table: bool) -> None:
        with self._engine.begin() as connection:
            self._table.drop(connection, checkfirst=True)
            if has_table:
                self._table.create(connection)
                connection.execute(self._table.insert().values(OLD_ROWS))

    def _read_table(self) -> Rows | None:
        with self._engine.connect() as connection:
            if not sa.inspect(connection).has_table(TABLE):
                return None
            rows = connection.execute(self._table.select().order_by("n"))
            return [(n, label) for n, label in rows]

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
                    self._inject(load.fault, process, Path(folder))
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

    def _inject(self, fault: str | None, process: subprocess.Popen[str], folder: Path) -> None:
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
        if fault == "commit":
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(cluster.draw.uniform(0, COMMIT_DELAY_S_MAX))
            process.kill()
