"""Serves a node's ``/health`` and ``/metrics`` endpoints, for supervisors and Prometheus.

    client ─▶ WebServer ──▶ LatestVitals ──▶ Node.vitals, in a dedicated thread
                                 │
                                 └─ timeout: this node is frozen

Clients get a timely response even if the node is stuck, because the HTTP threads never take any of
the node's locks. Concurrent clients share one snapshot of the node, and no snapshots are taken
while there are no clients.

Clients are not authenticated, so the responses contain no user data: no names, messages or
addresses.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from importlib.util import find_spec
from typing import Any, NamedTuple

from map_reduce.dht.transport.threads import DaemonThreadPool
from map_reduce.errors import ClusterError
from map_reduce.messages.identifiers import Address
from map_reduce.server.snapshot import Vitals
from map_reduce.util import hints
from map_reduce.util.web_server import WebServer

log = logging.getLogger(__name__)

FRESH_S = 1.0
"""How long a snapshot of the node stays valid."""

REFRESH_S_MAX = 5.0
"""How long a client waits for a new snapshot.

This must exceed the timeout of the node's request to itself (``timeouts.SELF_REQUEST_TIMEOUT_S``).
"""

REQUESTS_MAX = 16
REQUEST_S_MAX = 10.0

UNREADY_PROBLEMS = ("ring", "records")
"""The problems for which ``/ready`` fails.

Other problems, such as a missing node, can affect all nodes together while they still run jobs.
"""

TEXT = "text/plain; charset=utf-8"


class LatestVitals:
    """A cached snapshot of the node's state, refreshed on demand. Thread-safe.

    Args:
        read_vitals: takes a snapshot. It can block for a long time, or raise ClusterError.
    """

    def __init__(self, read_vitals: Callable[[], Vitals]) -> None:
        self._read_vitals = read_vitals
        self._threads = DaemonThreadPool("map-reduce-vitals", threads_max=1)
        self._changed = threading.Condition()
        self._refreshing = False
        self._refreshed_s = -FRESH_S
        self._vitals: Vitals | None = None

    def get(self) -> Vitals | None:
        """Return a recent snapshot, or None if the node does not respond."""
        with self._changed:
            if time.monotonic() - self._refreshed_s < FRESH_S:
                return self._vitals
            before_s = self._refreshed_s
            if not self._refreshing:
                self._refreshing = True
                self._threads.run(self._refresh)
            self._changed.wait_for(lambda: self._refreshed_s > before_s, REFRESH_S_MAX)
            return self._vitals if self._refreshed_s > before_s else None

    def close(self) -> None:
        self._threads.close()

    def _refresh(self) -> None:
        vitals = None
        try:
            vitals = self._read_vitals()
        except ClusterError as error:
            log.warning("this node does not answer its own request: %s", error)
        finally:
            with self._changed:
                self._refreshing = False
                self._refreshed_s = time.monotonic()
                self._vitals = vitals
                self._changed.notify_all()


class MonitoringResponse(NamedTuple):
    """An HTTP response."""

    status: HTTPStatus
    content_type: str
    text: bytes


class MonitoringServer:
    """The HTTP server for health checks and metrics.

    It responds for as long as it is open, even before the node has started and while it is shutting
    down.

    Args:
        at: the address to listen on. Port 0 selects a free port.

    Raises:
        ConfigError: the server cannot listen on the address.
    """

    def __init__(self, at: Address) -> None:
        self._latest: LatestVitals | None = None
        if find_spec("prometheus_client") is None:
            log.warning("%s", _describe_missing_client())
        self._server = WebServer(
            "metrics_address (MR_METRICS_ADDRESS)",
            at.host,
            at.port,
            partial(_MonitoringHandler, self.handle_get),
            requests_max=REQUESTS_MAX,
            request_s_max=REQUEST_S_MAX,
        )
        self.address = Address(at.host, self._server.server_port)

    def watch(self, read_vitals: Callable[[], Vitals]) -> None:
        """Start reporting the node's state, as returned by ``read_vitals``."""
        self._latest = LatestVitals(read_vitals)

    def leave(self) -> None:
        """Start reporting the node as unavailable, because it is about to shut down."""
        latest = self._latest
        self._latest = None
        if latest is not None:
            latest.close()

    def close(self) -> None:
        self.leave()
        self._server.close()

    def handle_get(self, path: str, accept: str) -> MonitoringResponse:
        """Return the response to a GET request for ``path``."""
        if path not in ("/health", "/ready", "/alive", "/metrics"):
            return MonitoringResponse(
                HTTPStatus.NOT_FOUND, TEXT, b"there are /health, /ready, /alive and /metrics\n"
            )
        latest = self._latest
        vitals = None if latest is None else latest.get()
        if path == "/metrics":
            return _metrics(vitals, accept)
        problems: tuple[str, ...] = ("ring",) if vitals is None else vitals.problems
        if path == "/alive" and vitals is not None:
            problems = ()
        if path == "/ready":
            problems = tuple(word for word in problems if word in UNREADY_PROBLEMS)
        response = {"healthy": not problems, "problems": [{"word": word} for word in problems]}
        status = HTTPStatus.SERVICE_UNAVAILABLE if problems else HTTPStatus.OK
        return MonitoringResponse(status, "application/json", json.dumps(response).encode() + b"\n")


def _describe_missing_client() -> str:
    return f"/metrics needs the package prometheus-client: {hints.install('prometheus-client')}"


def _metrics(vitals: Vitals | None, accept: str) -> MonitoringResponse:
    try:
        from map_reduce.server.metrics import render_metrics
    except ImportError:
        reason = f"{_describe_missing_client()}\n"
        return MonitoringResponse(HTTPStatus.NOT_IMPLEMENTED, TEXT, reason.encode())
    if vitals is None:
        return MonitoringResponse(
            HTTPStatus.SERVICE_UNAVAILABLE, TEXT, b"the node does not answer\n"
        )
    text, content_type = render_metrics(vitals, accept)
    return MonitoringResponse(HTTPStatus.OK, content_type, text)


class _MonitoringHandler(BaseHTTPRequestHandler):
    timeout = REQUEST_S_MAX
    server_version = "map-reduce"
    sys_version = ""

    def __init__(self, answer: Callable[[str, str], MonitoringResponse], *details: Any) -> None:
        self._answer = answer
        super().__init__(*details)

    def do_GET(self) -> None:
        """Send the response to a GET or HEAD request. The connection is then closed."""
        response = self._answer(self.path.partition("?")[0], self.headers.get("Accept") or "")
        self.send_response(response.status)
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(response.text)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.text)

    do_HEAD = do_GET

    def log_message(self, format: str, *arguments: Any) -> None:
        """Log a request at debug level. The base class would write it to stderr."""
        log.debug("monitoring: " + format, *arguments)
