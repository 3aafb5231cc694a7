"""Configures a connection's session on the server, and takes locks that end with the session."""

from __future__ import annotations

import hashlib

import sqlalchemy as sa

from map_reduce.sql.database import LOCK_WAIT_S_MAX, MYSQL, POSTGRESQL

_MYSQL_IDLE_S = 2_147_483
"""The longest idle timeout that MySQL accepts on all systems, which is 24 days."""

_MARIADB_TIMEOUTS = ("transaction", "readonly_transaction", "write_transaction")


def disable_idle_timeouts(connection: sa.Connection, backend: str) -> None:
    """Keep the server from closing a connection that waits for the pipeline."""
    if backend == POSTGRESQL:
        # Older servers do not have all of these settings.
        connection.exec_driver_sql(
            "SELECT set_config(name, '0', false) FROM pg_settings "
            "WHERE name IN ('idle_session_timeout', 'idle_in_transaction_session_timeout')"
        )
    elif backend == MYSQL:
        settings = [f"wait_timeout = {_MYSQL_IDLE_S}", f"net_write_timeout = {_MYSQL_IDLE_S}"]
        if getattr(connection.dialect, "is_mariadb", False):
            settings += (f"idle_{kind}_timeout = 0" for kind in _MARIADB_TIMEOUTS)
        connection.exec_driver_sql(f"SET SESSION {', '.join(settings)}")
    connection.commit()


def limit_lock_waits(connection: sa.Connection, backend: str) -> None:
    """Make a statement fail if a lock stays unavailable. By default, a server waits forever."""
    if backend == POSTGRESQL:
        connection.exec_driver_sql(
            f"SELECT set_config('lock_timeout', '{LOCK_WAIT_S_MAX}s', false) "
            "WHERE current_setting('lock_timeout') = '0'"
        )
    elif backend == MYSQL:
        connection.exec_driver_sql(
            f"SET SESSION lock_wait_timeout = LEAST(@@lock_wait_timeout, {LOCK_WAIT_S_MAX})"
        )
    connection.commit()


def take_lock(connection: sa.Connection, backend: str, name: str, *, wait: bool = False) -> bool:
    """Take a named lock of PostgreSQL or MySQL until the connection closes. Return True if taken.

    This also ends the current transaction, so that the next one sees the last holder's changes.
    """
    digest = hashlib.blake2b(name.encode(), digest_size=8).digest()
    key = int.from_bytes(digest, "big", signed=True)
    if backend == MYSQL:
        call = sa.func.get_lock(f"map_reduce_{digest.hex()}", LOCK_WAIT_S_MAX if wait else 0)
        is_taken = bool(connection.scalar(sa.select(call)))
    elif wait:
        # This function raises an error after the session's lock_timeout.
        connection.execute(sa.select(sa.func.pg_advisory_lock(sa.cast(key, sa.BigInteger))))
        is_taken = True
    else:
        attempt = sa.func.pg_try_advisory_lock(sa.cast(key, sa.BigInteger))
        is_taken = bool(connection.scalar(sa.select(attempt)))
    connection.commit()
    return is_taken
