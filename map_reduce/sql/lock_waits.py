"""Runs statements so that a wait for a lock is reported, and Ctrl-C ends it.

Some drivers block signals while they wait, and a server continues a statement after its client has
gone. So the statements run in another thread, and the calling thread watches their session through
a second connection. SQLite has no sessions, and is retried with a short timeout instead.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager
from typing import Generic, TypeVar

import sqlalchemy as sa

from map_reduce.sql.database import Database
from map_reduce.sql.failures import describe_error

log = logging.getLogger(__name__)

POLL_S = 1.0
"""The interval between two checks for a lock, and the duration of one attempt in SQLite."""

ABORT_S_MAX = 5.0
"""Maximum time to wait for the statements to fail after their session has been terminated."""

_Result = TypeVar("_Result")
_Connect = Callable[[], AbstractContextManager[sa.Connection]]


def run_watched(
    database: Database,
    subject: str,
    work: Callable[[sa.Connection], _Result],
    *,
    connect: _Connect | None = None,
) -> _Result:
    """Call a function with a new connection, and return its result.

    Args:
        subject: the activity for the message about a wait, such as "the load of the table 't'".
        work: executes the statements. In SQLite, it is repeated if the file is locked.
        connect: opens the connection, instead of ``database.connect``.
    """
    notice = (
        f"{subject} in {database} is waiting for a lock that another connection holds. Commit or "
        "close that connection, or press Ctrl-C to stop"
    )
    connect = connect or database.connect
    if database.path:
        return _retry_while_locked(connect, notice, work)
    return _WatchedCall(database, connect, work).run(notice)


def _retry_while_locked(
    connect: _Connect, notice: str, work: Callable[[sa.Connection], _Result]
) -> _Result:
    start_s = time.monotonic()
    is_reported = False
    while True:
        with connect() as connection:
            timeout_ms = connection.exec_driver_sql("PRAGMA busy_timeout").scalar_one()
            attempt_ms = min(timeout_ms, int(POLL_S * 1000))
            connection.exec_driver_sql(f"PRAGMA busy_timeout = {attempt_ms}")
            try:
                return work(connection)
            except sa.exc.OperationalError as error:
                has_time = time.monotonic() - start_s < timeout_ms / 1000
                if not (has_time and describe_error(error) == "database is locked"):
                    raise
        if not is_reported:
            log.warning("%s", notice)
            is_reported = True


class _WatchedCall(Generic[_Result]):
    def __init__(
        self, database: Database, connect: _Connect, work: Callable[[sa.Connection], _Result]
    ) -> None:
        self._database = database
        self._connect = connect
        self._work = work
        self._outcome: Future[_Result] = Future()
        self._session_id: int | None = None
        self._is_aborted = False

    def run(self, notice: str) -> _Result:
        thread = threading.Thread(target=self._call, name="map-reduce SQL", daemon=True)
        is_reported = False
        try:
            thread.start()
            while not wait([self._outcome], POLL_S).done:
                if not is_reported and self._ask_server(self._database.rules.waits_for_lock):
                    log.warning("%s", notice)
                    is_reported = True
        except BaseException:
            self._is_aborted = True
            self._ask_server(self._database.rules.end_session)
            wait([self._outcome], ABORT_S_MAX)
            raise
        return self._outcome.result()

    def _call(self) -> None:
        try:
            with self._connect() as connection:
                # Even if the session cannot be terminated, an interrupted load must not commit.
                sa.event.listen(connection, "commit", self._check_not_aborted)
                # A commit after this query would end a transaction that connect() has started.
                if query := self._database.rules.session_id_query:
                    self._session_id = connection.exec_driver_sql(query).scalar_one()
                result = self._work(connection)
        except BaseException as error:  # noqa: BLE001 - the calling thread raises it
            self._outcome.set_exception(error)
        else:
            self._outcome.set_result(result)

    def _check_not_aborted(self, connection: sa.Connection) -> None:
        if self._is_aborted:
            raise InterruptedError("the script was interrupted")

    def _ask_server(self, request: Callable[[sa.Connection, int], bool | None]) -> bool:
        """Make a request about the session. It can fail, for example at the connection limit."""
        if self._session_id is None:
            return False
        try:
            with self._database.connect() as connection:
                return bool(request(connection, self._session_id))
        except (sa.exc.SQLAlchemyError, OSError) as error:
            log.debug("cannot inspect or end a session: %s", describe_error(error))
            return False
