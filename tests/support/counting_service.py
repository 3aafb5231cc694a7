"""A mock web service on loopback that records every call, and responds as the test specifies."""

from __future__ import annotations

import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import ProxyHandler, build_opener


class _Server(ThreadingHTTPServer):
    request_queue_size = 512
    daemon_threads = False

    def handle_error(self, request, client_address):
        """Ignore errors, because tests kill clients in the middle of a request."""


class CountingService:
    """An HTTP server that responds to ``GET /N`` with N squared.

    Tests can set the hook ``answer(number, count)``, where ``count`` counts the requests for that
    number. The hook can block, and returns None, a status, or a status with headers.
    """

    def __init__(self):
        self.answer = lambda number, count: None
        self.calls = Counter()
        self.times = []
        self.in_flight = self.in_flight_max = 0
        self.changed = threading.Condition()
        self.closing = threading.Event()
        self.port = 0
        self.start()
        self.url = f"http://127.0.0.1:{self.port}"

    def start(self):
        service = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                number = int(self.path[1:])
                status, headers = service._serve(number)
                self.send_response(status)
                for name, value in headers.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(b"%d" % number**2)

            def log_message(self, *_):
                """Disable request logging."""

        self._server = _Server(("127.0.0.1", self.port), Handler)
        self.port = self._server.server_port
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self._thread.start()

    def _serve(self, number):
        with self.changed:
            self.calls[number] += 1
            count = self.calls[number]
            self.times.append((time.monotonic(), number))
            self.in_flight += 1
            self.in_flight_max = max(self.in_flight_max, self.in_flight)
            self.changed.notify_all()
        try:
            answer = self.answer(number, count) or 200
        finally:
            with self.changed:
                self.in_flight -= 1
        return answer if isinstance(answer, tuple) else (answer, {})

    def wait_for(self, condition, timeout_s=60):
        """Wait until the condition holds, checking it after each incoming request."""
        with self.changed:
            assert self.changed.wait_for(lambda: condition() or self.closing.is_set(), timeout_s)

    def take_time(self, seconds):
        self.closing.wait(seconds)

    def stop(self):
        """Refuse connections until :meth:`start`."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.closing.set()
        with self.changed:
            self.changed.notify_all()
        self.stop()


def client_of(service):
    """Return a function that requests a number's square from the service, using urllib."""
    url, opener = service.url, []

    def ask(number):
        opener[:] = opener or [build_opener(ProxyHandler({}))]
        with opener[0].open(f"{url}/{number}", timeout=60) as answer:
            return int(answer.read())

    return ask
