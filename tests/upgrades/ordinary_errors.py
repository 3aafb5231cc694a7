"""Draws runs whose functions raise ordinary errors, and counts the calls of each run.

An ordinary error leaves its worker usable, although its class or text resembles a lost connection
or a GPU error. ``python ordinary_errors.py URL SEED...`` prints one line of JSON for each seed. It
uses only the public names of 0.8.0, so that every release since then can run it.
"""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
import sys
import tempfile
import threading
import urllib.error
import urllib.request
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NoReturn

import aiohttp
import requests
import urllib3

from map_reduce import Options, Retry, ServerInterface, per_worker

NUMBERS = range(40)
TIMEOUT_S = 60

TEXTS = (
    "CUDA error: an illegal memory access was encountered",
    "CUDA error: device-side assert triggered",
    "NCCL error in rank 3: unhandled system error",
    "the transaction was rolled back",
    "current transaction is aborted, commands ignored until end of transaction block",
    "server closed the connection unexpectedly",
    "terminating connection due to administrator command",
    "MySQL server has gone away",
    "Cannot operate on a closed database.",
    "Connection reset by peer",
    "the connection is closed",
    "connection lost",
    "no such member",
)
QUOTATIONS = (
    "{}",
    "cannot parse the line '2024-03-01 12:00:07 ERROR [worker-3] {}'",
    "the job's log ends with:\n{}",
)
CLASS_NAMES = ("ServiceError", "MembershipError", "OwnershipError", "InternalError", "ParseError")
BASE_CLASSES = (Exception, RuntimeError, ValueError, OSError, ConnectionResetError, TimeoutError)
WRAPPINGS = ("from error", "from None", "implicit")


class _Handler(BaseHTTPRequestHandler):
    """Drops the connection for ``/drop``, and responds to ``/N`` with status 500 and a text."""

    def do_GET(self) -> None:
        if self.path == "/drop":
            return
        text = TEXTS[int(self.path[1:])]
        self.send_response_only(500, text)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())


class _Server(ThreadingHTTPServer):
    request_queue_size = 64
    daemon_threads = False


@contextmanager
def failing_service() -> Iterator[str]:
    """Run a web service on loopback that fails every request, and yield its URL."""
    with _Server(("127.0.0.1", 0), _Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def _get_with_http_client(url: str) -> None:
    _, _, address, path = url.split("/")
    with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", f"/{path}")
        connection.getresponse()


def _get_with_urllib(url: str) -> None:
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=TIMEOUT_S)
    except urllib.error.HTTPError as error:
        # The error holds the response's socket, which would stay open until garbage collection.
        error.close()
        raise


def _get_with_urllib3(url: str) -> None:
    with urllib3.PoolManager() as pool:
        pool.request("GET", url, retries=urllib3.Retry(0, status_forcelist=[500]))


def _get_with_requests(url: str) -> None:
    with requests.Session() as session:
        session.trust_env = False
        session.get(url, timeout=TIMEOUT_S).raise_for_status()


def _get_with_httpx(url: str) -> None:
    import httpx

    # Loading the certificates would take longer than the request.
    httpx.get(url, timeout=TIMEOUT_S, trust_env=False, verify=False).raise_for_status()


def _get_with_aiohttp(url: str) -> None:
    async def get() -> None:
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            await session.get(url)

    asyncio.run(get())


CLIENTS = {
    "http.client": _get_with_http_client,
    "urllib": _get_with_urllib,
    "urllib3": _get_with_urllib3,
    "requests": _get_with_requests,
    "httpx": _get_with_httpx,
    "aiohttp": _get_with_aiohttp,
}


@dataclass(frozen=True)
class Wrapper:
    """An exception of a user's own class, which is chained as ``wrapping`` says."""

    name: str
    base: type[Exception]
    text: str
    wrapping: str

    def make(self, suffix: str = "") -> Exception:
        return type(self.name, (self.base,), {})(self.text + suffix)

    def raise_instead_of(self, error: Exception) -> NoReturn:
        wrapper = self.make(f": {error}")
        if self.wrapping == "implicit":
            raise wrapper
        raise wrapper from (error if self.wrapping == "from error" else None)


@dataclass(frozen=True)
class OrdinaryError:
    """A recipe for an error.

    Attributes:
        source: a key of ``CLIENTS``, "subprocess", or "own" for the first of the wrappers.
        path: the path of a client's request.
        wrappers: the user's exceptions around the error, from the innermost to the outermost.
    """

    source: str
    path: str
    wrappers: tuple[Wrapper, ...]

    def throw(self, url: str) -> NoReturn:
        self._throw_within(self.wrappers, url)
        raise SystemExit(f"{self} has raised nothing")

    def _throw_within(self, wrappers: tuple[Wrapper, ...], url: str) -> None:
        if self.source == "own" and len(wrappers) == 1:
            raise wrappers[0].make()
        if wrappers:
            try:
                self._throw_within(wrappers[:-1], url)
            except Exception as error:  # noqa: BLE001  each client has its own classes
                wrappers[-1].raise_instead_of(error)
        elif self.source == "subprocess":
            raise subprocess.CalledProcessError(1, ["convert", TEXTS[0]])
        else:
            # Only the group clients-test has httpx.
            client = self.source if find_spec(self.source) else "requests"
            CLIENTS[client](f"{url}/{self.path}")


def draw_error(draw: random.Random, sources: list[str]) -> OrdinaryError:
    source = draw.choice(sources)
    # http.client raises no error for a status.
    is_dropped = source == "http.client" or draw.random() < 0.5
    path = "drop" if is_dropped else str(draw.randrange(len(TEXTS)))
    depth = draw.choice([1, 1, 2] if source == "own" else [0, 1, 1, 2])
    wrappers = [
        Wrapper(
            draw.choice(CLASS_NAMES),
            draw.choice(BASE_CLASSES),
            draw.choice(QUOTATIONS).format(draw.choice(TEXTS)),
            draw.choice(WRAPPINGS),
        )
        for _ in range(depth)
    ]
    return OrdinaryError(source, path, tuple(wrappers))


Function = Callable[[int], int]


def _run_loop(server: Any, function: Function, options: Options, **arguments: Any) -> Any:
    return server.map(function, NUMBERS, options=options, **arguments)


def _run_step(server: Any, function: Function, options: Options, **arguments: Any) -> Any:
    return server.read(NUMBERS, options=options).map(function, **arguments).collect()


def _run_column(server: Any, function: Any, options: Options, **arguments: Any) -> Any:
    rows = server.read([{"a": number} for number in NUMBERS], options=options)
    return [row["b"] for row in rows.with_column("b", function, "a", **arguments).collect()]


def _run_batches(server: Any, function: Function, options: Options, **arguments: Any) -> Any:
    if arguments:
        arguments["per_item"] = True
    numbers = server.read(NUMBERS, options=options)
    return numbers.map_batches(lambda batch: [*map(function, batch)], 4, **arguments).collect()


def _run_reducer(server: Any, function: Function, options: Options) -> Any:
    pairs = server.read([(number, 1) for number in NUMBERS], options=options)
    return dict(pairs.reduce_by_key(lambda key, _: function(key)).collect()).values()


def _run_job(server: Any, function: Function, options: Options) -> Any:
    job = server.startup(NUMBERS, lambda _, n: [(function(n), 1)], lambda *_: 1, options=options)
    return job.result()


def _run_executor(server: Any, function: Function, _: Options) -> Any:
    with server.executor() as executor:
        futures = [executor.submit(function, number) for number in NUMBERS]
        return [future.result() for future in futures if future.exception() is None]


SHAPES = {
    "loop": _run_loop,
    "step": _run_step,
    "column": _run_column,
    "batches": _run_batches,
    "reducer": _run_reducer,
    "job": _run_job,
    "executor": _run_executor,
}
REMOTE_SOURCES = [*CLIENTS, "subprocess"]
KINDS = {
    "any error": [*REMOTE_SOURCES, *["own"] * len(REMOTE_SOURCES)],
    "remote error with per_worker": REMOTE_SOURCES,
    "own error with per_worker": ["own"],
}
"""The sources of the errors in each kind of case."""


@dataclass(frozen=True)
class Case:
    """A run, and the errors of its bad numbers.

    Attributes:
        arguments: the keyword arguments of the loop or step.
        is_transient: whether only the first call for a bad number fails. Nothing is skipped then.
    """

    shape: str
    kind: str
    arguments: dict[str, Any]
    is_transient: bool
    errors: dict[int, OrdinaryError]

    @property
    def holds_value(self) -> bool:
        return self.kind != "any error"

    @property
    def is_suspicious(self) -> bool:
        """Whether a ``per_worker`` value is evidence of a broken worker that nothing refutes."""
        return self.kind == "own error with per_worker"

    @property
    def good(self) -> list[int]:
        return [number for number in NUMBERS if self.is_transient or number not in self.errors]


def draw_case(seed: int) -> Case:
    """Draw a case. Any 21 consecutive seeds cover each shape with each kind."""
    draw = random.Random(seed)
    shape = [*SHAPES][seed % len(SHAPES)]
    kind = [*KINDS][seed % len(KINDS)]
    bad = sorted(draw.sample(NUMBERS, draw.choice([4, 8, 12])))
    errors = {number: draw_error(draw, KINDS[kind]) for number in bad}

    arguments: dict[str, Any] = {}
    if shape in ("loop", "step", "column", "batches"):
        if draw.random() < 0.4:
            arguments["retry"] = Retry(draw.choice([2, 3]), backoff_s=0.001)
        if draw.random() < 0.4:
            arguments["concurrency"] = draw.choice([1, 4])
    is_transient = False
    if shape in ("loop", "step", "column"):
        retries = arguments["retry"].attempts - 1 if "retry" in arguments else 0
        is_transient = retries > 0 and draw.random() < 0.3
        if draw.random() < 0.3:
            arguments["calls_max"] = len(NUMBERS) + retries * len(bad)
        if not is_transient and (shape == "column" or draw.random() < 0.5):
            arguments["default"] = None
    return Case(shape, kind, arguments, is_transient, errors)


def run_case(server: Any, case: Case, url: str, log: Path) -> dict[str, Any]:
    """Return a run's results, or its error, and the number of calls for each number."""

    @per_worker
    def session() -> urllib.request.OpenerDirector:
        return urllib.request.build_opener()

    def function(number: int) -> int:
        if case.holds_value:
            session()
        with log.open("a") as file:
            file.write(f"{number}\n")
        is_over = case.is_transient and log.read_text().split().count(str(number)) > 1
        if number in case.errors and not is_over:
            case.errors[number].throw(url)
        return number

    skips = not case.is_transient and "default" not in case.arguments
    # With call limits, a batch can fail as a whole, and then counts with its four items.
    limit = len(case.errors) * (4 if case.shape == "batches" and case.arguments else 1)
    options = Options(on_bad_record=f"skip:{limit}") if skips else Options()
    log.touch()
    try:
        results = SHAPES[case.shape](server, function, options, **case.arguments)
        outcome: object = sorted(result for result in results if result is not None)
    except Exception as error:  # noqa: BLE001  the test compares the outcomes
        outcome = repr(error)
    calls = Counter(map(int, log.read_text().split()))
    return {"outcome": outcome, "calls": [calls[number] for number in NUMBERS]}


def main(url: str, *seeds: str) -> None:
    warnings.simplefilter("ignore")
    # With more slots, backup attempts and work stealing would make the counts depend on timing.
    with (
        tempfile.TemporaryDirectory() as folder,
        ServerInterface("embedded", slots=1, quiet=True) as server,
    ):
        for seed in seeds:
            report = run_case(server, draw_case(int(seed)), url, Path(folder, seed))
            print(json.dumps(report), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
