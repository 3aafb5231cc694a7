"""Call a web service for each number of a range: threads|async URL CALLS CONCURRENCY [RATE]."""

from __future__ import annotations

import asyncio
import sys
from functools import partial
from http.client import HTTPConnection
from urllib.parse import urlsplit

from map_reduce import ServerInterface


def ask(url: str, number: int) -> bytes:
    connection = HTTPConnection(urlsplit(url).netloc, timeout=60)
    try:
        connection.request("GET", f"/{number}")
        return connection.getresponse().read()
    finally:
        connection.close()


async def ask_async(url: str, number: int) -> bytes:
    address = urlsplit(url)
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    writer.write(b"GET /%d HTTP/1.0\r\n\r\n" % number)
    answer = await reader.read()
    writer.close()
    return answer.partition(b"\r\n\r\n")[2]


if __name__ == "__main__":
    client, url, calls, concurrency, *rate = sys.argv[1:]
    function = partial(ask if client == "threads" else ask_async, url)
    with ServerInterface(quiet=True, progress=False) as server:
        numbers = server.read(range(int(calls)))
        labels = numbers.map(function, concurrency=int(concurrency), rate=rate[0] if rate else None)
        if labels.collect() != [b"label"] * int(calls):
            sys.exit("The answers are wrong.")
