"""Call a slow web service on loopback: with a concurrency, and with a rate on three nodes.

    python benchmarks/run.py speed/calls [--calls 10000] [--concurrency 200] [--rate 100]

Each job is a whole process. Its memory is the peak of the sum over all its processes, with shared
pages counted once. The rate is measured at the service.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import threading
import time
from collections.abc import Mapping

import psutil

from lib import local_ring, measure

ANSWER_S = 0.2
RATE_S = 20


class SlowService:
    """Answers each request after ``ANSWER_S``, and notes when they came."""

    def __init__(self) -> None:
        self.times: list[float] = []
        self.in_flight = self.in_flight_max = 0
        loop = asyncio.new_event_loop()
        server = loop.run_until_complete(
            asyncio.start_server(self._answer, "127.0.0.1", backlog=999)
        )
        self.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        self.times.append(time.monotonic())
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight_max, self.in_flight)
        await asyncio.sleep(ANSWER_S)
        self.in_flight -= 1
        writer.write(b"HTTP/1.0 200 OK\r\n\r\nlabel")
        writer.close()


def run_job(env: Mapping[str, str], *arguments: object) -> tuple[float, int]:
    """Return the time of a job's process, and the peak memory of it and its children."""
    peak_bytes, ended = [0], threading.Event()

    def watch_memory() -> None:
        while not ended.wait(1.0):
            try:
                children = psutil.Process().children(recursive=True)
                peak_bytes.append(sum(child.memory_full_info().pss for child in children))
            except psutil.NoSuchProcess:
                continue

    threading.Thread(target=watch_memory, daemon=True).start()
    began_s = time.perf_counter()
    measure.run(
        [sys.executable, str(measure.CONTENDERS / "call_service.py"), *map(str, arguments)], env
    )
    ended.set()
    return time.perf_counter() - began_s, max(peak_bytes)


def main() -> None:
    parser = argparse.ArgumentParser(description="Call a slow web service on loopback.")
    parser.add_argument("--calls", type=int, default=10_000)
    parser.add_argument("--concurrency", type=int, default=200)
    parser.add_argument("--rate", type=int, default=100, help="calls a second")
    arguments = parser.parse_args()
    calls, concurrency, rate = arguments.calls, arguments.concurrency, arguments.rate
    print(measure.describe_machine())
    with measure.isolated_environment() as env:
        for client in ("threads", "async"):
            service = SlowService()
            took_s, peak_bytes = run_job(env, client, service.url, calls, concurrency)
            ratio = took_s / (calls * ANSWER_S / concurrency)
            print(
                f"{client}: {len(service.times):,} calls in {took_s:.2f} s, {ratio:.2f} × the "
                f"ideal, at most {service.in_flight_max} in flight, {peak_bytes / 1e6:.0f} MB"
            )
        service = SlowService()
        with local_ring.running_ring(env):
            run_job(env, "threads", service.url, RATE_S * rate, concurrency, f"{rate}/s")
    times = service.times
    busiest = max(sum(start <= at < start + 1 for at in times) for start in times[::10])
    measured = (len(times) - 1) / (times[-1] - times[0])
    print(f"rate of {rate}/s on three nodes: {measured:.1f}/s, and {busiest} in the busiest second")


if __name__ == "__main__":
    main()
