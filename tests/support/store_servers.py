"""Local test servers: HDFS, S3, and a web server that can be slow, limited or broken."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import hashlib
import http.client
import json
import logging
import os
import re
import threading
from collections import Counter
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, TypeVar
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest
from fsspec import asyn

from map_reduce.readers.storage import connections

SECRET = "s3cr3t-of-the-tests"  # pragma: allowlist secret
KEY = "key-of-the-tests"
REGION = "eu-west-1"


@contextlib.contextmanager
def closing_store_connections() -> Iterator[None]:
    """On exit, close all storage connections and stop fsspec's I/O thread."""
    # Otherwise the finalizer of an old s3fs creates an event loop, and never closes it.
    asyncio.set_event_loop(None)
    try:
        yield
    finally:
        connections.disconnect()
        gc.collect()
        loop, thread = asyn.loop[0], asyn.iothread[0]
        if loop is not None:
            asyncio.run_coroutine_threadsafe(_all_done(), loop).result(20)
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()
            asyn.reset_lock()


async def _all_done() -> None:
    """Wait for the event loop's other tasks, including cancelled ones, to finish."""
    others = asyncio.all_tasks() - {asyncio.current_task()}
    await asyncio.gather(*others, return_exceptions=True)


W = TypeVar("W", bound="WebServer")


class WebServer:
    """An HTTP server that serves the contents of ``files`` by path.

    Attributes:
        supports_ranges, reports_size: whether it supports range requests, and reports file sizes.
        failing: the remaining failure count and the failure mode for each path. The modes are
            "503", "truncated", "reset", "silent" and "elsewhere" (sends the wrong byte range).
        redirects: the redirect URL for each path.
        together: a barrier that each request must pass before it gets a response.
        asked: the request count for each path.
        required_headers: the headers that every request must have.
    """

    def __init__(self) -> None:
        self.reset()
        self.ended = threading.Event()
        self._lock = threading.Lock()
        outer = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_GET(self) -> None:
                outer.answer(self)

            do_HEAD = do_GET

            def handle(self) -> None:
                # Workers can be terminated in the middle of a request.
                with contextlib.suppress(ConnectionError):
                    super().handle()

            def log_message(self, format: str, *args: Any) -> None:
                """Disable request logging."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self.host = f"127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    def reset(self) -> None:
        """Reset the server to its initial state."""
        self.files: dict[str, bytes] = {}
        self.supports_ranges = self.reports_size = True
        self.failing: dict[str, tuple[int, str]] = {}
        self.asked: Counter[str] = Counter()
        self.redirects: dict[str, str] = {}
        self.together = threading.Barrier(1)
        self.required_headers: dict[str, str] = {}

    def close(self) -> None:
        self.ended.set()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def address(self, path: str) -> str:
        return f"http://{self.host}/{path}"

    def _fault(self, path: str) -> str:
        with self._lock:
            self.asked[path] += 1
            left, how = self.failing.get(path, (0, ""))
            if left:
                self.failing[path] = left - 1, how
            return how if left else ""

    def answer(self, request: BaseHTTPRequestHandler) -> None:
        path = request.path.partition("?")[0].removeprefix("/")
        fault = self._fault(path)
        if fault == "silent":
            self.ended.wait()
        if fault in ("silent", "reset"):
            request.close_connection = True
            return None
        if fault == "503":
            return self._send(request, 503, b"busy")
        try:
            self.together.wait(20)
        except threading.BrokenBarrierError:
            return self._send(request, 403, b"too few at a time")
        if path in self.redirects:
            return self._send(request, 302, b"", {"Location": self.redirects[path]})
        if any(request.headers.get(name) != value for name, value in self.required_headers.items()):
            return self._send(request, 401, b"who are you?")
        if path not in self.files and (not path or path.endswith("/")):
            names = {
                name[len(path) :].partition("/") for name in self.files if name.startswith(path)
            }
            links = "".join(f'<a href="{name}{slash}">x</a>' for name, slash, _ in sorted(names))
            return self._send(request, 200, links.encode(), {"Content-Type": "text/html"})
        if any(name.startswith(f"{path}/") for name in self.files):
            return self._send(request, 301, b"", {"Location": f"/{path}/"})
        if path not in self.files:
            return self._send(request, 404, b"no such file")
        data = self.files[path]
        headers = {"ETag": f'"{hashlib.sha1(data).hexdigest()}"'}
        asked = re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers.get("Range", ""))
        if asked is None or not self.supports_ranges:
            return self._send(request, 200, data, headers, fault)
        start, end = int(asked[1]), min(int(asked[2]) + 1, len(data))
        if start >= len(data):
            headers["Content-Range"] = f"bytes */{len(data)}"
            return self._send(request, 416, b"", headers)
        if fault == "elsewhere":
            start, end = start + 1, end + 1
        headers["Content-Range"] = f"bytes {start}-{end - 1}/{len(data)}"
        return self._send(request, 206, data[start:end], headers, fault)

    def _send(
        self,
        request: BaseHTTPRequestHandler,
        status: int,
        data: bytes,
        headers: dict[str, str] | None = None,
        fault: str = "",
    ) -> None:
        request.send_response(status)
        for name, value in (headers or {}).items():
            request.send_header(name, value)
        if self.reports_size or status != 200:
            request.send_header("Content-Length", str(len(data)))
        else:
            request.send_header("Connection", "close")
        request.end_headers()
        if fault == "truncated":
            data = data[: len(data) // 2]
            request.close_connection = True
        # The client can disconnect as soon as it has read enough.
        with contextlib.suppress(ConnectionError):
            if request.command != "HEAD":
                request.wfile.write(data)


class HdfsServer(WebServer):
    """A fake WebHDFS server for ``files``.

    The NameNode serves metadata, and redirects reads to a DataNode, where failures are injected.

    Attributes:
        changed_ms: the modification time of all files.
        denied: the paths for which read permission is denied.
    """

    def reset(self) -> None:
        super().reset()
        self.changed_ms = 1_700_000_000_000
        self.denied: set[str] = set()

    def address(self, path: str) -> str:
        return f"webhdfs://{self.host}/{path}"

    def answer(self, request: BaseHTTPRequestHandler) -> None:
        url = urlsplit(request.path)
        node, _, path = unquote(url.path).partition("/webhdfs/v1/")
        query = dict(parse_qsl(url.query))
        below = {name[len(path) :].lstrip("/").partition("/")[0] for name in self._in(path)}
        if node:
            fault = self._fault(path)
            if fault == "503":
                return self._send(request, 503, b"busy" * 1000)
            if fault == "silent":
                self.ended.wait()
            if fault in ("silent", "reset"):
                request.close_connection = True
                return None
            start = int(query["offset"])
            data = self.files[path][start : start + int(query["length"])]
            return self._send(request, 200, data, fault=fault)
        if path in self.denied:
            return self._refuse(request, 403, "AccessControlException", "Permission denied")
        if path not in self.files and not below:
            return self._refuse(request, 404, "FileNotFoundException", f"no /{path}")
        if query["op"] == "OPEN":
            return self._send(
                request, 307, b"", {"Location": f"http://{self.host}/node{request.path}"}
            )
        if query["op"] == "GETFILESTATUS":
            return self._tell(request, {"FileStatus": self._status(path, "")})
        folder = f"{path.rstrip('/')}/".lstrip("/")
        listed = [self._status(f"{folder}{name}", name) for name in sorted(below)]
        return self._tell(request, {"FileStatuses": {"FileStatus": listed}})

    def _in(self, folder: str) -> list[str]:
        start = f"{folder.rstrip('/')}/" if folder else ""
        return [name for name in self.files if name.startswith(start)]

    def _status(self, path: str, name: str) -> dict[str, Any]:
        return {
            "pathSuffix": name,
            "type": "FILE" if path in self.files else "DIRECTORY",
            "length": len(self.files.get(path, b"")),
            "modificationTime": self.changed_ms,
        }

    def _tell(self, request: BaseHTTPRequestHandler, what: Any, status: int = 200) -> None:
        self._send(request, status, json.dumps(what).encode(), {"Content-Type": "application/json"})

    def _refuse(
        self, request: BaseHTTPRequestHandler, status: int, exception: str, message: str
    ) -> None:
        what = {"exception": exception, "message": message}
        self._tell(request, {"RemoteException": what}, status)


@contextlib.contextmanager
def web_server(kind: type[W] = WebServer) -> Iterator[W]:
    server = kind()
    try:
        yield server
    finally:
        connections.disconnect()
        server.close()


class S3Server:
    """The options and the client for an S3 server that has the bucket ``books``."""

    def __init__(self, endpoint: str) -> None:
        import fsspec

        self.endpoint = endpoint
        self.options: dict[str, Any] = {
            "key": KEY,
            "secret": SECRET,
            "endpoint_url": endpoint,
            "client_kwargs": {"region_name": REGION},
        }
        self.files = fsspec.filesystem(
            "s3", **self.options, skip_instance_cache=True, use_listings_cache=False
        )
        self.files.mkdir("books")

    def put(self, path: str, data: bytes) -> str:
        """Upload an object, and return its URL."""
        self.files.pipe_file(f"books/{path}", data)
        return f"s3://books/{path}"


@functools.cache
def _cache_aws_endpoints() -> None:
    """Make botocore parse its large table of endpoints once per process, not once per client.

    The service models cannot be shared in this way, because moto modifies them.
    """
    from botocore.loaders import JSONFileLoader

    load = JSONFileLoader().load_file
    load_once = functools.cache(load)

    def load_file(_: JSONFileLoader, path: str) -> Any:
        return load_once(path) if os.path.basename(path) == "endpoints" else load(path)

    JSONFileLoader.load_file = load_file


@contextlib.contextmanager
def s3_server() -> Iterator[S3Server]:
    """Run a moto server as the default S3 endpoint. Requires ``loopback_only`` to be active."""
    assert os.environ.get("AWS_EC2_METADATA_DISABLED") == "true", "loopback_only comes first"
    from moto.server import ThreadedMotoServer

    _cache_aws_endpoints()
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    try:
        host, port = server.get_host_and_port()
        connection = http.client.HTTPConnection(host, port)
        # Moto's state is global, so clear any data from the previous server.
        connection.request("POST", "/moto-api/reset")
        connection.getresponse().read()
        connection.close()
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("AWS_ENDPOINT_URL", f"http://{host}:{port}")
            made = S3Server(f"http://{host}:{port}")
            yield made
            # Drop the file system client, to release its connections.
            del made.files
    finally:
        connections.disconnect()
        server.stop()
