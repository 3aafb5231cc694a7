"""Serves the dashboard over HTTP on the loopback interface, to users who have its link.

    browser ──▶ DashboardServer ──▶ SessionStore       authenticates requests
                    │
                    └─────────────▶ ResponseCache ──▶ DataSource, which queries the cluster

The page gets all its data from the data source, which the nodes see as an ordinary client.

All URLs are relative, and the page uses plain requests without streaming or long polling. So a
proxy can serve it under any path.
"""

from __future__ import annotations

import gzip
import json
import logging
import time
from collections.abc import Sequence
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from importlib import resources
from typing import Any, NamedTuple

from map_reduce.client.dashboard.auth import SessionStore, host_name
from map_reduce.client.dashboard.cache import WAIT_S_MAX, DataSource, ResponseCache
from map_reduce.errors import MapReduceError
from map_reduce.messages import names
from map_reduce.util.web_server import WebServer

log = logging.getLogger(__name__)


HOST = "127.0.0.1"


REQUESTS_MAX = 200
"""Maximum number of concurrent connections. A page retries if its request is aborted."""


SOCKET_TIMEOUT_S = 10.0


REQUEST_S_MAX = WAIT_S_MAX + 2 * SOCKET_TIMEOUT_S
"""Time limit for receiving a request, handling it, and sending the response."""


KEEP_ALIVE_S = 30.0
"""How long a connection is kept alive, which makes requests three times as fast.

It must be less than ``REQUEST_S_MAX``.
"""


BODY_BYTES_MAX = 1000


WRITE_BUFFER_BYTES = 1 << 17
"""Size of the write buffer. A response that fits is sent in one write with its headers."""


SESSION_HEADER = "X-Map-Reduce-Session"
"""The header that carries the session token. Other sites cannot make a browser send it."""


AGE_HEADER = "X-Map-Reduce-Age"
"""The header with the age of the data in seconds. In the body, the age would change the ETag."""


CONTENT_TYPES = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}


HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}


class DashboardServer:
    """An HTTP server that serves the dashboard until it is closed.

    Args:
        port: the port to listen on, or 0 for any free port.
        reached_by: the host names or full URLs, such as ``https://jobs.example.org/team/``, under
            which a proxy serves the page. Links use the first full URL.

    Raises:
        ConfigError: the port is already in use.
    """

    def __init__(
        self, source: DataSource, *, port: int = 0, reached_by: Sequence[str] = ()
    ) -> None:
        outside = [name for name in reached_by if "://" in name]
        self._proxy_url = f"{outside[0].rstrip('/')}/" if outside else ""
        hosts = [name.partition("://")[2].partition("/")[0] for name in outside]
        plain = [name for name in reached_by if name not in outside]
        self._sessions = SessionStore(filter(None, [*map(host_name, hosts), *plain]))
        self._cache = ResponseCache(source)
        self._server = WebServer(
            "the dashboard",
            HOST,
            port,
            partial(_Handler, _files(), self._sessions, self._cache, source),
            requests_max=REQUESTS_MAX,
            request_s_max=REQUEST_S_MAX,
        )

    @property
    def address(self) -> str:
        """The dashboard's URL without a key, for browsers that already have a session."""
        return f"http://{HOST}:{self._server.server_port}/"

    def link(self) -> str:
        """Return a one-time link to the dashboard, which authorizes one browser."""
        return f"{self._proxy_url or self.address}#{self._sessions.new_key()}"

    def close(self, timeout_s: float = 0.0) -> None:
        """Close the server, giving pages ``timeout_s`` to fetch the final state. Idempotent."""
        self._cache.drain(timeout_s)
        self._server.close()


class _PageFile(NamedTuple):
    content_type: str
    packed: bytes


def _files() -> dict[str, _PageFile]:
    """Load and compress the page's static files, by name. index.html is also stored under ""."""
    files = {}
    for file in resources.files("map_reduce.client.dashboard").joinpath("page").iterdir():
        extension = file.name.rpartition(".")[2]
        if extension in CONTENT_TYPES:
            files[file.name] = _PageFile(
                CONTENT_TYPES[extension], gzip.compress(file.read_bytes(), mtime=0)
            )
    files[""] = files["index.html"]
    return files


class _Handler(BaseHTTPRequestHandler):
    timeout = SOCKET_TIMEOUT_S
    # HTTP/1.1 keeps connections open between requests.
    protocol_version = "HTTP/1.1"
    wbufsize = WRITE_BUFFER_BYTES
    server_version = "map-reduce"
    sys_version = ""

    def __init__(
        self,
        files: dict[str, _PageFile],
        sessions: SessionStore,
        cache: ResponseCache,
        source: DataSource,
        *details: Any,
    ) -> None:
        self._files = files
        self._sessions = sessions
        self._cache = cache
        self._source = source
        super().__init__(*details)

    def setup(self) -> None:
        """Start the keep-alive period. The base class calls this method for each connection."""
        super().setup()
        self._keep_alive_until_s = time.monotonic() + KEEP_ALIVE_S

    def do_GET(self) -> None:
        """Serve a static file, or the data for a query at ``/answers/QUERY``."""
        path = self.path.partition("?")[0].lstrip("/")
        file = self._files.get(path)
        if refusal := self._sessions.rejection_reason(self.headers, opens_page=file is not None):
            self._send_text(HTTPStatus.FORBIDDEN, refusal)
        elif file is not None:
            self._send(HTTPStatus.OK, file.content_type, file.packed)
        elif not path.startswith("answers/"):
            self._send_text(HTTPStatus.NOT_FOUND, "there is no such page")
        elif self._check_session():
            self._send_data(path.removeprefix("answers/"))

    def do_POST(self) -> None:
        """Handle a POST request to ``/enter``, ``/link`` or ``/cancel``.

        ``/enter`` exchanges a link's key for a session token. ``/link`` returns the key for a new
        link. ``/cancel`` cancels the job whose id is in the body.
        """
        body = self._read_request_body()
        refusal = self._sessions.rejection_reason(self.headers, opens_page=False)
        if refusal is not None:
            self._send_text(HTTPStatus.FORBIDDEN, refusal)
        elif self.path == "/enter":
            session = None if body is None else self._sessions.exchange_key_for_token(body)
            if session is None:
                self._send_text(
                    HTTPStatus.FORBIDDEN,
                    "this link is invalid or was already used",
                )
            else:
                self._send_json(session)
        elif self.path == "/link":
            if self._check_session():
                self._send_json(self._sessions.new_key())
        elif self.path == "/cancel":
            if self._check_session():
                self._cancel(body or "")
        else:
            self._send_text(HTTPStatus.NOT_FOUND, "there is no such page")

    def _cancel(self, job_id: str) -> None:
        if not names.is_job_id(job_id):
            self._send_text(HTTPStatus.BAD_REQUEST, "this is not a job id")
            return
        try:
            self._source.cancel(job_id)
        except MapReduceError as error:
            self._send_text(HTTPStatus.CONFLICT, str(error))
        else:
            self._send_json(job_id)

    def _check_session(self) -> bool:
        """Return whether the request has a valid session, and respond with 401 if not."""
        is_known = self._sessions.is_valid(self.headers.get(SESSION_HEADER, ""))
        if not is_known:
            self._send_text(HTTPStatus.UNAUTHORIZED, "open the page with its link")
        return is_known

    def _read_request_body(self) -> str | None:
        """Return the request body, or None if it is too long or has no Content-Length."""
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > BODY_BYTES_MAX:
            return None
        return self.rfile.read(int(length)).decode("utf-8", "replace")

    def _send_data(self, question: str) -> None:
        try:
            response = self._cache.get(question)
        except KeyError:
            self._send_text(HTTPStatus.NOT_FOUND, "there is no such answer")
            return
        headers = {"ETag": f'"{response.tag}"', "Connection": self._connection()}
        headers[AGE_HEADER] = f"{self._cache.age_s(response):.1f}"
        if self.headers.get("If-None-Match") == f'"{response.tag}"':
            self._send(HTTPStatus.NOT_MODIFIED, "", b"", headers)
        else:
            self._send(HTTPStatus.OK, "application/json", response.packed, headers)
        self._cache.mark_sent(question, response)

    def _connection(self) -> str:
        """Return the value of the response's Connection header.

        The connection is closed if the request has a body, because an unread body would be parsed
        as the next request.
        """
        has_body = self.headers.get("Content-Length") or self.headers.get("Transfer-Encoding")
        return "close" if has_body or time.monotonic() > self._keep_alive_until_s else "keep-alive"

    def _send_json(self, value: str) -> None:
        self._send(HTTPStatus.OK, "application/json", gzip.compress(json.dumps(value).encode()))

    def _send_text(self, status: HTTPStatus, text: str) -> None:
        self._send(status, "text/plain; charset=utf-8", gzip.compress(text.encode()))

    def _send(
        self,
        status: HTTPStatus,
        content_type: str,
        packed: bytes,
        more: dict[str, str] | None = None,
    ) -> None:
        self.send_response(status)
        for name, value in (HEADERS | {"Connection": "close"} | (more or {})).items():
            self.send_header(name, value)
        if content_type:
            self.send_header("Content-Type", content_type)
            self.send_header("Content-Encoding", "gzip")
            self.send_header("Content-Length", str(len(packed)))
        self.end_headers()
        self.wfile.write(packed)
        self.wfile.flush()

    def log_message(self, format: str, *arguments: Any) -> None:
        """Log a request at debug level. The base class calls this method for each request."""
        log.debug("dashboard: " + format, *arguments)
