"""A small HTTP server on which slow clients cannot block other clients.

The number of concurrent requests is limited. When the limit is reached, the oldest request is
aborted to admit the new one. Each request also has a deadline, which applies even while data is
still being received.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socket import AF_INET, AF_INET6, SHUT_RD, SHUT_RDWR, socket
from socketserver import TCPServer
from typing import Any

from map_reduce.errors import ConfigError

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.1
"""Interval between checks for expired requests and for server shutdown."""

EVICTION_S_MAX = 0.5
"""Maximum time to wait for an aborted request to release its slot.

This is long enough for any request that was only waiting for its client.
"""


class WebServer(ThreadingHTTPServer):
    """An HTTP server that handles requests in background threads until it is closed.

    Args:
        name: the name of the service, for messages.
        port: the port to listen on, or 0 to choose a free port.
        handler: creates the handler object for each request.
        requests_max: the maximum number of concurrent requests.
        request_s_max: the time limit from a request's first byte to its response's last byte.

    Raises:
        ConfigError: the server cannot listen on the given host and port.
    """

    daemon_threads = True
    # Do not wait for slow clients when the server closes.
    block_on_close = False

    def __init__(
        self,
        name: str,
        host: str,
        port: int,
        handler: Callable[..., BaseHTTPRequestHandler],
        *,
        requests_max: int,
        request_s_max: float,
    ) -> None:
        self._name = name
        self._free_slots = threading.BoundedSemaphore(requests_max)
        self._request_s_max = request_s_max
        self._lock = threading.Lock()
        # The start time of each active request, oldest first.
        self._started_s: dict[socket, float] = {}
        self.address_family = AF_INET6 if ":" in host else AF_INET
        self.request_queue_size = requests_max
        try:
            super().__init__((host, port), handler)
        except (OSError, OverflowError) as error:
            raise ConfigError(
                f"{name} cannot listen on {host}:{port} ({error}); choose another port, or 0 for "
                "a free one"
            ) from error
        self._thread = threading.Thread(
            target=self.serve_forever, args=[POLL_INTERVAL_S], name="map-reduce-web", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Stop accepting requests. Responses that are in progress can still complete."""
        self.shutdown()
        self.server_close()
        self._thread.join()
        with self._lock:
            active = list(self._started_s)
        for request in active:
            # Shut down only the read side, so that the thread can finish its current response but
            # receives no more requests.
            _abort(request, SHUT_RD)

    def server_bind(self) -> None:
        """Bind the socket without looking up the host's name, which can be slow."""
        TCPServer.server_bind(self)
        self.server_name, self.server_port = str(self.server_address[0]), self.server_address[1]

    def process_request(self, request: Any, client_address: Any) -> None:
        if not self._free_slots.acquire(blocking=False):
            with self._lock:
                oldest = next(iter(self._started_s), None)
            if oldest is not None:
                _abort(oldest)
            if not self._free_slots.acquire(timeout=EVICTION_S_MAX):
                self.shutdown_request(request)
                return
        with self._lock:
            self._started_s[request] = time.monotonic()
        super().process_request(request, client_address)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free_slots.release()

    def shutdown_request(self, request: Any) -> None:
        with self._lock:
            self._started_s.pop(request, None)
        super().shutdown_request(request)

    def service_actions(self) -> None:
        """Abort the requests that have timed out. This is called every ``POLL_INTERVAL_S``."""
        now_s = time.monotonic()
        with self._lock:
            late = [
                request
                for request, at_s in self._started_s.items()
                if now_s - at_s > self._request_s_max
            ]
        for request in late:
            _abort(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        log.debug("a request to %s ended early", self._name, exc_info=True)


def _abort(request: socket, how: int = SHUT_RDWR) -> None:
    """Shut down a request's socket, so that its thread wakes up and closes the connection."""
    try:
        request.shutdown(how)
    except OSError:
        log.debug("a request had just ended")
