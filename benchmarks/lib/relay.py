"""Relay TCP connections on loopback with the delay of a long link, but no limit on bandwidth."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator, Sequence
from functools import partial

HOST = "127.0.0.1"
READ_BYTES = 1 << 20


class Relay:
    """Delays each direction by half a round trip. A new connection costs one more round trip.

    Attributes:
        ports: the relay's port for each port behind it.
        sent_bytes: how much the clients have sent.
    """

    def __init__(self, round_trip_s: float, target: str) -> None:
        self.ports: dict[int, int] = {}
        self.sent_bytes = 0
        self._round_trip_s, self._target = round_trip_s, target

    async def listen(self, port: int) -> asyncio.Server:
        server = await asyncio.start_server(partial(self._serve, port), HOST, 0)
        self.ports[port] = server.sockets[0].getsockname()[1]
        return server

    async def _serve(
        self, port: int, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter
    ) -> None:
        with contextlib.closing(to_client), contextlib.suppress(OSError, asyncio.CancelledError):
            await asyncio.sleep(self._round_trip_s)
            from_server, to_server = await asyncio.open_connection(self._target, port)
            with contextlib.closing(to_server):
                await asyncio.gather(
                    self._forward(from_client, to_server, is_counted=True),
                    self._forward(from_server, to_client, is_counted=False),
                )

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_counted: bool
    ) -> None:
        """Go on reading while earlier data waits, so that delays do not add up."""
        waiting: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def receive() -> None:
            with contextlib.suppress(OSError):
                while data := await reader.read(READ_BYTES):
                    self.sent_bytes += len(data) if is_counted else 0
                    waiting.put_nowait((time.monotonic(), data))
            waiting.put_nowait((time.monotonic(), b""))

        async def deliver() -> None:
            while True:
                received_s, data = await waiting.get()
                await asyncio.sleep(received_s + self._round_trip_s / 2 - time.monotonic())
                if not data:
                    writer.write_eof()
                    return
                writer.write(data)
                await writer.drain()

        await asyncio.gather(receive(), deliver())


@contextlib.contextmanager
def running_relay(ports: Sequence[int], round_trip_s: float, target: str = HOST) -> Iterator[Relay]:
    """Run a relay to these ports of ``target``, in a thread."""
    relay, ready, ended = Relay(round_trip_s, target), threading.Event(), threading.Event()

    async def serve() -> None:
        try:
            servers = [await relay.listen(port) for port in ports]
        finally:
            ready.set()
        await asyncio.to_thread(ended.wait)
        for server in servers:
            server.close()

    thread = threading.Thread(target=lambda: asyncio.run(serve()), daemon=True)
    thread.start()
    try:
        ready.wait()
        yield relay
    finally:
        ended.set()
        thread.join()
