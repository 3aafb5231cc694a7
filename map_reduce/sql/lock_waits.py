"""Runs statements so that a wait for a lock is reported, and Ctrl-C ends it.

Some drivers block signals while they wait, and a server continues a statement after its client has
gone. So the statements run in another thread, and their session is watched through a second
connection. That connection has its own thread too, because it can wait for a pooler. SQLite has no
sessions, and is retried with a short timeout instead.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager
from typing import Any, Generic, TypeVar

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
        work: executes the statements. In SQLite, it is repeated if it finds the file locked.
        connect: opens the connection, instead of ``database.connect_for_load``.
    """
    notice = (
        f"{subject} in {database} is waiting for a lock that another connection holds. Commit or "
        "close that connection, or press Ctrl-C to stop"
    )
    connect = connect or database.connect_for_load
    if database.path:
        return _SqliteRetries(notice).run(connect, work)
    return _WatchedCall(database, connect, work).run(notice)


def _start_thread(function: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, name="map-reduce SQL", daemon=True).start()


class _SqliteRetries:
    """Divides SQLite's waits for a lock into short attempts."""

    def __init__(self, notice: str) -> None:
        self._notice = notice
        self._is_reported = False
        self._timeout_ms = 0

    def run(self, connect: _Connect, work: Callable[[sa.Connection], _Result]) -> _Result:
        start_s = time.monotonic()
        while True:
            with connect() as connection:
                self._timeout_ms = connection.exec_driver_sql("PRAGMA busy_timeout").scalar_one()
                self._limit_attempt(connection)
                sa.event.listen(connection, "commit", self._commit)
                try:
                    return work(connection)
                except sa.exc.OperationalError as error:
                    if not self._can_retry(error, start_s):
                        raise
            self._report()

    def _commit(self, connection: sa.Connection) -> None:
        """Commit when the readers have finished. A failed attempt keeps the transaction open."""
        driver_connection: Any = connection.connection.dbapi_connection
        start_s = time.monotonic()
        self._limit_attempt(connection)
        while driver_connection.in_transaction:
            try:
                driver_connection.commit()
            except connection.dialect.loaded_dbapi.OperationalError as error:
                if not (driver_connection.in_transaction and self._can_retry(error, start_s)):
                    raise
                self._report()

    def _limit_attempt(self, connection: sa.Connection) -> None:
        attempt_ms = min(self._timeout_ms, int(POLL_S * 1000))
        connection.exec_driver_sql(f"PRAGMA busy_timeout = {attempt_ms}")

    def _can_retry(self, error: Exception, start_s: float) -> bool:
        has_time = time.monotonic() - start_s < self._timeout_ms / 1000
        return has_time and describe_error(error) == "database is locked"

    def _report(self) -> None:
        if not self._is_reported:
            log.warning("%s", self._notice)
            self._is_reported = True


class _WatchedCall(Generic[_Result]):
    def __init__(
        self, database: Database, connect: _Connect, work: Callable[[sa.Connection], _Result]
    ) -> None:
        self._database = database
        self._connect = connect
        self._work = work
        self._outcome: Future[_Result] = Future()
        self._session_id: Any = None
        self._is_aborted = False

    def run(self, notice: str) -> _Result:
        try:
            _start_thread(self._call)
            _start_thread(self._report_wait, notice)
            # On Windows, Ctrl-C does not interrupt a wait without a timeout.
            while not self._outcome.done():
                wait([self._outcome], POLL_S)
        except BaseException:
            self._is_aborted = True
            _start_thread(self._ask_server, self._database.rules.end_session)
            wait([self._outcome], ABORT_S_MAX)
            raise
        return self._outcome.result()

    def _report_wait(self, notice: str) -> None:
        while not wait([self._outcome], POLL_S).done:
            if self._ask_server(self._database.rules.waits_for_lock):
                log.warning("%s", notice)
                return

    def _call(self) -> None:
        try:
            with self._connect() as connection:
                # Even if the session cannot be terminated, an interrupted load must not commit.
                sa.event.listen(connection, "commit", self._check_not_aborted)
                if query := self._database.rules.session_id_query:
                    self._session_id = connection.exec_driver_sql(query).scalar_one()
                self._check_not_aborted(connection)
                result = self._work(connection)
                # After a rollback, a pooler would reuse a session that is about to be terminated.
                self._check_not_aborted(connection)
        except BaseException as error:  # noqa: BLE001 - the calling thread raises it
            self._outcome.set_exception(error)
        else:
            self._outcome.set_result(result)

    def _check_not_aborted(self, connection: sa.Connection) -> None:
        if self._is_aborted:
            raise InterruptedError("the script was interrupted")

    def _ask_server(self, request: Callable[[sa.Connection, Any], bool | None]) -> bool:
        """Make a request about the session. It can fail, for example at the connection limit."""
        if self._session_id is None:
            return False
        try:
            with self._database.connect() as connection:
                return bool(request(connection, self._session_id))
        except (sa.exc.SQLAlchemyError, OSError) as error:
            log.debug("cannot inspect or end a session: %s", describe_error(error))
            return False
