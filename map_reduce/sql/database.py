"""Describes a database without revealing its password, and connects to it.

No connection is pooled. Each belongs to one ``with`` block, so no connection is inherited by a
worker, outlives its job, or times out between two uses.
"""

from __future__ import annotations

import functools
import importlib.util
import logging
import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import sqlalchemy as sa

from map_reduce.errors import ConfigError
from map_reduce.sql.backends import get_backend
from map_reduce.sql.backends.base import Backend
from map_reduce.sql.failures import describe_error
from map_reduce.util import hints
from map_reduce.util.sealed_text import SealedText, seal

log = logging.getLogger(__name__)

CONNECTION_NOTICE_S = 10.0
"""The duration after which a wait for a connection is reported."""

_DRIVER_PACKAGES = {
    "psycopg": "'psycopg[binary]'",
    "psycopg2": "psycopg2-binary",
    "mysqldb": "mysqlclient",
    "mysqlconnector": "mysql-connector-python",
    "mariadbconnector": "mariadb",
}
"""The argument of ``pip install`` for each driver whose package has another name."""

_EXAMPLES = "such as 'postgresql+psycopg://user@host/name' or 'sqlite:///file.db'"


@dataclass(frozen=True, repr=False)
class Database:
    """A database. Neither its repr nor its pickle contains the password.

    Attributes:
        name: the URL without its credentials and parameters, for messages.
        backend: SQLAlchemy's name for the kind of database. It is "mysql" for MariaDB too.
        url: the whole URL, which is sealed if it can contain a password.
        path: the absolute path of a SQLite file, or "" for other databases.
    """

    name: str
    backend: str
    url: str | SealedText
    path: str = ""

    def __repr__(self) -> str:
        return repr(self.name)

    @property
    def rules(self) -> Backend:
        """The backend. Only ``get_server_backend`` can tell MariaDB from MySQL."""
        return get_backend(self.backend)

    def check_driver(self) -> None:
        """Raise ConfigError unless a usable driver is installed."""
        _create_engine(self)

    @contextmanager
    def connect(self) -> Iterator[sa.Connection]:
        """Open a connection. On exit, anything that has not been committed is rolled back."""
        notice = (
            "waiting for a connection to %s. If a pooler is in between, its pool may be too small: "
            "a load needs 3 connections, and up to 2 more for each slot. Enlarge the pool, or use "
            "fewer slots"
        )
        timer = threading.Timer(CONNECTION_NOTICE_S, log.warning, (notice, self))
        timer.daemon = True
        with ExitStack() as stack:
            stack.callback(timer.cancel)
            if not self.path:
                timer.start()
            connection = stack.enter_context(self._open())
            try:
                self.rules.claim_session(connection)
                timer.cancel()
                yield connection
            except BaseException:
                # A rollback would first receive the rest of a result, or fail without a server.
                connection.invalidate()
                raise

    @contextmanager
    def connect_for_load(self) -> Iterator[sa.Connection]:
        """Open a connection with the settings of ``Backend.prepare_for_load``."""
        with self.connect() as connection:
            self.rules.prepare_for_load(connection)
            yield connection

    def _open(self) -> sa.Connection:
        try:
            return _create_engine(self).connect()
        except sa.exc.DBAPIError as error:
            # psycopg's error has the password as an attribute, so it must not become a context.
            message = describe_error(error)
        raise ConnectionError(message)


def parse_database(given: str | sa.URL) -> Database:
    """Parse a URL without connecting. Raise ConfigError if the URL is invalid."""
    url = _parse_url(given)
    backend = url.get_backend_name().replace("mariadb", "mysql")
    path = ""
    if backend == "sqlite":
        path = _find_sqlite_file(url)
        url = url.set(database=path)
    public = sa.URL.create(url.drivername, host=url.host, port=url.port, database=url.database)
    whole = url.render_as_string(hide_password=False)
    # A parameter of any name can contain a password.
    is_secret = bool(url.password or url.query)
    name = f"{url.drivername}:///{path}" if path else str(public)
    return Database(name, backend, seal(whole) if is_secret else whole, path)


def _parse_url(given: str | sa.URL) -> sa.URL:
    if not isinstance(given, str | sa.URL):
        raise ConfigError(
            f"url must be a string, {_EXAMPLES}, got a value of type {type(given).__name__}. "
            "Workers open their own connections, so pass an engine's url attribute instead"
        )
    try:
        url = sa.make_url(given)
    except (sa.exc.ArgumentError, ValueError):
        # The error can quote the password, so it must not even become the next error's context.
        url = None
    if url is None:
        raise ConfigError(f"url, the first argument, is not a database URL, {_EXAMPLES}")
    # The rest of such a password would be taken for the host, and appear in messages.
    if url.password and isinstance(given, str) and given.split(":", 2)[2].count("@") > 1:
        raise ConfigError("url has more than one @. Write %40 for all but the one before the host")
    # Hosting services and libpq use this scheme, which SQLAlchemy does not know.
    if url.get_backend_name() == "postgres":
        return url.set(drivername=url.drivername.replace("postgres", "postgresql", 1))
    return url


def _find_sqlite_file(url: sa.URL) -> str:
    if not url.database or url.database == ":memory:" or url.query.get("mode") == "memory":
        raise ConfigError(
            "workers cannot share a SQLite database that is in memory. Use a file, as in "
            "'sqlite:///file.db'"
        )
    if "uri" in url.query:
        raise ConfigError("a SQLite URL must have a plain path, as in 'sqlite:///file.db'")
    # Workers can have another working directory, and all loads must agree on the file's folder.
    return os.path.realpath(url.database)


@functools.lru_cache(maxsize=16)
def _create_engine(database: Database) -> sa.Engine:
    """Return an engine, which holds no connection, but remembers what it knows of the server."""
    url = sa.make_url(database.url if isinstance(database.url, str) else database.url.unseal())
    url = _choose_driver(url, database.rules.drivers)
    dialect = _load_dialect(url, database)
    url = url.difference_update_query(database.rules.ignored_parameters)
    defaults = database.rules.get_default_parameters(dialect.driver)
    arguments = {name: value for name, value in defaults.items() if name not in url.query}
    try:
        return sa.create_engine(url, poolclass=sa.NullPool, connect_args=arguments)
    except ImportError as error:
        package = _DRIVER_PACKAGES.get(dialect.driver, dialect.driver)
        raise ConfigError(
            f"the driver for {database} cannot be imported ({error}). To fix this, "
            f"{hints.install(package)}, or name another driver in the URL, as in "
            "'postgresql+psycopg://' or 'mysql+pymysql://'"
        ) from error


def _choose_driver(url: sa.URL, drivers: tuple[str, ...]) -> sa.URL:
    """If the URL names no driver and SQLAlchemy's default is missing, name an installed one."""
    if not drivers or "+" in url.drivername or importlib.util.find_spec(url.get_driver_name()):
        return url
    installed = next(filter(importlib.util.find_spec, drivers), None)
    return url if installed is None else url.set(drivername=f"{url.drivername}+{installed}")


def _load_dialect(url: sa.URL, database: Database) -> type[sa.Dialect]:
    try:
        dialect = url.get_dialect()
    except sa.exc.NoSuchModuleError as error:
        raise ConfigError(
            f"SQLAlchemy has no dialect for {database}. Install the package that provides it, or "
            f"correct the URL to one {_EXAMPLES}"
        ) from error
    if dialect.is_async:
        raise ConfigError(f"the driver of {database} is asynchronous. Use a URL {_EXAMPLES}")
    return dialect
