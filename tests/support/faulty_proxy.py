"""A proxy on loopback that fails, delays or modifies requests to an S3 server."""

from __future__ import annotations

import contextlib
import http.client
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Answer = tuple[int, list[tuple[str, str]], bytes]

_one_at_a_time = threading.Lock()
"""Serializes requests, because moto's conditional writes are not atomic as they are in S3."""


def refusal(status: int, code: str) -> Answer:
    body = f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode()
    return status, [("Content-Length", str(len(body)))], body


class Request(BaseHTTPRequestHandler):
    """A request received by the proxy."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    @property
    def is_deletion(self) -> bool:
        is_single = self.command == "DELETE" and "uploadId" not in self.path
        return is_single or self.path.endswith("?delete")

    def forward(self) -> Answer:
        """Forward the request to the real server, and return its response."""
        del self.headers["Expect"]
        connection = http.client.HTTPConnection(self.server.target, timeout=60)
        with _one_at_a_time, contextlib.closing(connection):
            connection.request(self.command, self.path, self.body, dict(self.headers))
            response = connection.getresponse()
            return response.status, response.getheaders(), response.read()

    def do_GET(self) -> None:
        self.body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        status, headers, body = self.server.answer(self)
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("connection", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Connection", "close")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET


class Proxy(ThreadingHTTPServer):
    """An HTTP proxy that passes each request to the replaceable ``answer`` hook.

    ``options`` holds the storage options that route a client through the proxy.
    """

    daemon_threads = False
    request_queue_size = 64

    def __init__(self, options: dict[str, Any]) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.target = options["endpoint_url"].removeprefix("http://")
        self.answer: Callable[[Request], Answer] = Request.forward
        self.options = options | {
            "endpoint_url": f"http://127.0.0.1:{self.server_port}",
            # Disable the S3 client's retries, so that only the library's retries are tested.
            "config_kwargs": {"retries": {"max_attempts": 0}},
        }


@contextlib.contextmanager
def proxy_for(options: dict[str, Any]) -> Iterator[Proxy]:
    """Run a proxy in front of the S3 endpoint in these storage options."""
    with Proxy(options) as proxy:
        thread = threading.Thread(target=proxy.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            thread.join()
