"""A slow client of the web server does not delay other clients."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler

from map_reduce.util.web_server import WebServer


class Hello(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(b"hello")

    def log_message(self, format: str, *arguments: object) -> None:
        pass


def serve(handler: Callable[..., BaseHTTPRequestHandler], request_s_max: float) -> WebServer:
    return WebServer("a test", "127.0.0.1", 0, handler, requests_max=3, request_s_max=request_s_max)


def begun(server: WebServer) -> socket.socket:
    """Open a connection, and send an incomplete request."""
    connection = socket.create_connection(("127.0.0.1", server.server_port), timeout=30)
    connection.sendall(b"GET / HTT")
    return connection


def test_oldest_connection_is_dropped_when_server_is_full() -> None:
    with ExitStack() as stack:
        server = serve(Hello, 1e6)
        stack.callback(server.close)
        slow = [stack.enter_context(closing(begun(server))) for _ in range(3)]
        quick = stack.enter_context(closing(begun(server)))
        quick.sendall(b"P/1.0\r\n\r\n")
        assert quick.recv(100) == b"hello"
        assert slow[0].recv(100) == b"", "it was ended"
        slow[2].sendall(b"P/1.0\r\n\r\n")
        assert slow[2].recv(100) == b"hello"


def test_incomplete_request_is_closed_after_timeout() -> None:
    with ExitStack() as stack:
        server = serve(Hello, 0.1)
        stack.callback(server.close)
        slow = stack.enter_context(closing(begun(server)))
        assert slow.recv(100) == b""
