"""Caches connections to remote stores, and applies a timeout to each request."""

from __future__ import annotations

import functools
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, Generic, TypeVar

import msgspec

from map_reduce.messages.splits import Storage
from map_reduce.readers.storage import timeouts
from map_reduce.readers.storage.file_systems import file_system_class, open_file_system
from map_reduce.readers.storage.hdfs import SCHEMES, as_builtin_error
from map_reduce.util.redaction import WEB_SCHEMES

T = TypeVar("T")


def decode_options(storage: Storage) -> dict[str, Any]:
    """Return the user's ``storage_options``."""
    options: dict[str, Any] = msgspec.json.decode(storage.options) if storage.options else {}
    return options


class PendingRequest(Generic[T]):
    """An in-flight request to a remote store, whose response can be awaited.

    Args:
        seconds: the response timeout. The default is ``timeouts.RESPONSE_S_MAX``.
        progress: a function whose value is checked when the timeout expires. If the value has
            changed, the timeout restarts.
    """

    def __init__(
        self, future: Future[T], seconds: float = 0, progress: Callable[[], object] = bool
    ) -> None:
        self.cancel = future.cancel
        self._future = future
        self._seconds = seconds or timeouts.RESPONSE_S_MAX
        self._progress = progress
        self._seen = progress()
        self._until_s = time.monotonic() + self._seconds

    def wait(self) -> T:
        """Wait for the response. Raises TimeoutError, or any exception from the store's library."""
        while not wait([self._future], max(0, self._until_s - time.monotonic())).done:
            if (now := self._progress()) == self._seen:
                self.cancel()
                raise TimeoutError
            self._seen = now
            self._until_s = time.monotonic() + self._seconds
        return self._future.result()


class StoreConnections:
    """A pool of fsspec file systems that are connected to one store.

    An async file system needs only one instance. Synchronous file systems can block forever, and
    might not be thread-safe. Each call therefore gets its own thread and exclusive use of an
    instance, and both are abandoned if the call times out.
    """

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect = connect
        self._idle: deque[Any] = deque()
        self.first = PendingRequest(self.call(lambda files: files)).wait()

    def call(self, use: Callable[[Any], T]) -> Future[T]:
        """Call ``use`` in a new thread, with a file system that is not currently in use."""
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                try:
                    files = self._idle.pop()
                except IndexError:
                    files = self._connect()
                result = use(files)
                # Reuse the file system only on success, because an error can break its connection.
                self._idle.append(files)
                future.set_result(result)
            except BaseException as error:  # noqa: BLE001  wait() re-raises it
                future.set_exception(as_builtin_error(error))

        threading.Thread(target=run, name="map-reduce-store", daemon=True).start()
        return future


def get_connections(scheme: str, address: str, storage: Storage) -> StoreConnections:
    """Return the connections to a URL's store. They are cached for later calls."""
    file_system_type = file_system_class(scheme)
    options = {**file_system_type._get_kwargs_from_urls(address), **decode_options(storage)}
    environment_hash = hash(frozenset(os.environ.items()))
    return _cached_connections(scheme, msgspec.json.encode(options), os.getpid(), environment_hash)


@functools.lru_cache(maxsize=8)
def _cached_connections(
    scheme: str, encoded: bytes, process: int, environment_hash: int
) -> StoreConnections:
    """Connect to a store, and cache the result.

    The last two arguments only serve as cache keys, so that a forked process or a changed
    environment gets new connections.
    """
    return StoreConnections(functools.partial(connect_file_system, scheme, encoded))


def connect_file_system(scheme: str, encoded: bytes) -> Any:
    """Create an fsspec file system from JSON-encoded options, and apply our timeouts."""
    options = msgspec.json.decode(encoded)
    if scheme in SCHEMES:
        return open_file_system(scheme, options, (timeouts.CONNECT_S_MAX, timeouts.RESPONSE_S_MAX))
    if scheme in WEB_SCHEMES:
        import aiohttp

        timeout = aiohttp.ClientTimeout(
            None, sock_connect=timeouts.CONNECT_S_MAX, sock_read=timeouts.RESPONSE_S_MAX
        )
        user_kwargs = options.get("client_kwargs", {})
        # Pass headers per request, because session headers would also be sent to redirect targets.
        headers = dict(user_kwargs.pop("headers", None) or {}) | options.get("headers", {})
        options["client_kwargs"] = {"timeout": timeout, "auto_decompress": False, **user_kwargs}
        options["headers"] = {"Accept-Encoding": "identity", **headers}
    return file_system_class(scheme)(**options, skip_instance_cache=True, use_listings_cache=False)


def disconnect() -> None:
    """Close all cached connections to remote stores."""
    _cached_connections.cache_clear()
    file_system_class.cache_clear()
