"""Call a service on loopback that limits tokens, with ``concurrency=50, retry=5`` and no rate.

    python benchmarks/run.py speed/busy_service [--pipeline] [--ring] [--slots 32] [--awaits]

The time is measured at the service, from its first request to its last. With ``--random`` or
``--hopeless`` and many ``--tokens``, it shows what refusals cost that no pace can avoid.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import threading
import time
import urllib.request
from contextlib import nullcontext
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from lib import local_ring, measure
from map_reduce import Options, ServerInterface

ANSWER_S = 0.1


class BusyService(ThreadingHTTPServer):
    """Has a bucket for the tokens of one second."""

    request_queue_size = 256

    def __init__(self, arguments: argparse.Namespace) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.arguments = arguments
        self.times: list[float] = []
        self._tokens = arguments.tokens
        self._lock = threading.Lock()

    def accepts(self, cost: int) -> bool:
        per_s = self.arguments.tokens
        with self._lock:
            now_s = time.monotonic()
            if self.times:
                self._tokens = min(per_s, self._tokens + (now_s - self.times[-1]) * per_s)
            self.times.append(now_s)
            if cost > self._tokens or random.random() < self.arguments.random:
                return False
            self._tokens -= cost
            return True


class Handler(BaseHTTPRequestHandler):
    server: BusyService

    def do_GET(self) -> None:
        if self.server.accepts(int(self.path[1:])):
            time.sleep(ANSWER_S)
            self.send_response_only(200)
        else:
            self.send_response_only(429)
            if not self.server.arguments.no_retry_after:
                self.send_header("Retry-After", "1")
        self.end_headers()


def ask(url: str, tokens: int) -> int:
    urllib.request.urlopen(f"{url}/{tokens}", timeout=30).close()
    return tokens


async def ask_async(url: str, tokens: int) -> int:
    return await asyncio.to_thread(ask, url, tokens)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Call a service on loopback that limits tokens.")
    parser.add_argument("--texts", type=int, default=2000)
    parser.add_argument("--tokens", type=int, default=10_000, help="the limit for a second")
    parser.add_argument("--slots", type=int, default=2)
    parser.add_argument("--random", type=float, default=0, help="the share of random refusals")
    parser.add_argument("--hopeless", action="store_true", help="one text is always refused")
    parser.add_argument("--no-retry-after", action="store_true")
    parser.add_argument("--pipeline", action="store_true", help="in place of a loop")
    parser.add_argument("--ring", action="store_true", help="on three nodes")
    parser.add_argument("--awaits", action="store_true", help="with an async function")
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    lengths = random.Random(0).choices([50, 100, 150, 500], k=arguments.texts)
    least_s = max(sum(lengths) / arguments.tokens - 1, len(lengths) * ANSWER_S / 50)
    if arguments.hopeless:
        lengths[0] = arguments.tokens + 1
    service = BusyService(arguments)
    threading.Thread(target=service.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{service.server_port}"
    function = partial(ask_async if arguments.awaits else ask, url)
    options = Options(on_bad_record="skip")
    print(measure.describe_machine())
    with measure.isolated_environment() as env:
        os.environ.update(env, no_proxy="127.0.0.1")
        with (
            local_ring.running_ring(os.environ) if arguments.ring else nullcontext(),
            ServerInterface(slots=None if arguments.ring else arguments.slots) as server,
        ):
            if arguments.pipeline:
                texts = server.read(lengths, options=options)
                results = texts.map(function, concurrency=50, retry=5).collect()
            else:
                results = [*server.map(function, lengths, concurrency=50, retry=5, options=options)]
    took_s = service.times[-1] - service.times[0]
    print(
        f"{len(results):,} of {len(lengths):,} texts with {len(service.times):,} calls in "
        f"{took_s:.1f} s, {took_s / least_s:.2f} × the least possible time"
    )


if __name__ == "__main__":
    main()
