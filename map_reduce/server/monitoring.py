"""Serves a node's ``/health`` and ``/metrics``, for supervisors and Prometheus.

    client ─▶ WebServer ──▶ LatestVitals ──▶ Node.vitals, in one thread of its own
                                 │
                                 └─ none in time: this node is frozen

Clients get an answer in time, even if the node is stuck: no thread that answers takes a lock of the
node. All clients at one time share one snapshot of the node, and without clients there is none.

Clients are not authenticated. So the answers contain nothing of users: no names, texts or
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
"""Longer than a node waits for its answer to itself (``timeouts.ITSELF_S_MAX``)."""

REQUESTS_MAX = 16
REQUEST_S_MAX = 10.0

TEXT = "text/plain; charset=utf-8"


class LatestVitals:
    """The state of the node, fetched when a client asks. Safe to use from many threads.

    Args:
        read_vitals: returns the state; can take long, or raise ClusterError.
    """

    def __init__(self, read_vitals: Callable[[], Vitals]) -> None:
        self._read_vitals = read_vitals
        self._threads = DaemonThreadPool("map-reduce-vitals", threads_max=1)
        self._changed = threading.Condition()
        self._refreshing = False
        self._refreshed_s = -FRESH_S
        self._vitals: Vitals | None = None

    def get(self) -> Vitals | None:
        """Return the state; None if the node does not answer."""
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
                self._refreshing, self._refreshed_s, self._vitals = False, time.monotonic(), vitals
                self._changed.notify_all()


class MonitoringResponse(NamedTuple):
    """An HTTP answer."""

    status: HTTPStatus
    content_type: str
    text: bytes


class MonitoringServer:
    """An HTTP server that answers as long as it is open, even before the node starts and while it
    ends.

    Args:
        at: where to listen; port 0 takes a free one.

    Raises:
        ConfigError: the server cannot listen there.
    """

    def __init__(self, at: Address) -> None:
        self._latest: LatestVitals | None = None
        if find_spec("prometheus_client") is None:
            log.warning("%s", _describe_missing_client())
        self._server = WebServer(
            "metrics_address (MR_METRICS_ADDRESS)",
            at.host,
            at.port,
            partial(_MonitoringHandler, self.answer),
            requests_max=REQUESTS_MAX,
            request_s_max=REQUEST_S_MAX,
        )
        self.address = Address(at.host, self._server.server_port)

    def watch(self, read_vitals: Callable[[], Vitals]) -> None:
        """Answer from now on with the state of this node."""
        self._latest = LatestVitals(read_vitals)

    def leave(self) -> None:
        """Answer from now on that there is no node, because it is about to end."""
        latest = self._latest
        self._latest = None
        if latest is not None:
            latest.close()

    def close(self) -> None:
        self.leave()
        self._server.close()

    def answer(self, path: str, accept: str) -> MonitoringResponse:
        """Answer a GET request."""
        if path not in ("/health", "/alive", "/metrics"):
            return MonitoringResponse(
                HTTPStatus.NOT_FOUND, TEXT, b"there are /health, /alive and /metrics\n"
            )
        latest = self._latest
        vitals = None if latest is None else latest.get()
        if path == "/metrics":
            return _metrics(vitals, accept)
        problems: tuple[str, ...] = ("ring",) if vitals is None else vitals.problems
        if path == "/alive" and vitals is not None:
            problems = ()
        response = {"healthy": not problems, "problems": [{"word": word} for word in problems]}
        status = HTTPStatus.SERVICE_UNAVAILABLE if problems else HTTPStatus.OK
        return MonitoringResponse(status, "application/json", json.dumps(response).encode() + b"\n")


def _describe_missing_client() -> str:
    return f"/metrics needs the package prometheus-client: {hints.install('prometheus-client')}"


def _metrics(vitals: Vitals | None, accept: str) -> MonitoringResponse:
    try:
        from map_reduce.server.metrics import exposition
    except ImportError:
        reason = f"{_describe_missing_client()}\n"
        return MonitoringResponse(HTTPStatus.NOT_IMPLEMENTED, TEXT, reason.encode())
    if vitals is None:
        return MonitoringResponse(
            HTTPStatus.SERVICE_UNAVAILABLE, TEXT, b"the node does not answer\n"
        )
    text, content_type = exposition(vitals, accept)
    return MonitoringResponse(HTTPStatus.OK, content_type, text)


class _MonitoringHandler(BaseHTTPRequestHandler):
    timeout = REQUEST_S_MAX
    server_version = "map-reduce"
    sys_version = ""

    def __init__(self, answer: Callable[[str, str], MonitoringResponse], *details: Any) -> None:
        self._answer = answer
        super().__init__(*details)

    def do_GET(self) -> None:
        """Answer the request, and close the connection."""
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
        """Log a request; the base class calls this."""
        log.debug("monitoring: " + format, *arguments)
