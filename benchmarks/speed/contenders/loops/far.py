"""Send 48 items of 8 kB to a ring, for calls of 0.3 s.

Each further argument, ``NODE_PORT=RELAY_PORT``, puts a relay between this script and a node. With
``further`` among them, the loop runs once more, and that time is printed in seconds.
"""

from __future__ import annotations

import math
import random
import socket
import time
from collections.abc import Mapping
from typing import Any

from speed.contenders.loops.maps import open_map
from speed.contenders.loops.script import run

ITEMS = 48
ITEM_BYTES = 8000
CALL_S = 0.3


def redirect(ports: Mapping[int, int]) -> None:
    """Connect to relays instead of nodes. Giving the script a relay's address would not suffice,
    because it learns the addresses of the nodes from the ring."""
    connect = socket.socket.connect

    def connect_to_relay(sock: socket.socket, address: Any) -> None:
        if ports and isinstance(address, tuple):
            address = address[0], ports[address[1]]
        connect(sock, address)

    socket.socket.connect = connect_to_relay  # type: ignore[assignment,method-assign]


def examine(item: bytes) -> int:
    time.sleep(CALL_S)
    return sum(item)


def loop(contender: str, scale: float, *arguments: str) -> list[Any]:
    relays = [argument for argument in arguments if argument != "further"]
    redirect({int(node): int(relay) for node, relay in (each.split("=") for each in relays)})
    chance = random.Random(1)
    items = [chance.randbytes(ITEM_BYTES) for _ in range(math.ceil(ITEMS * scale))]
    with open_map(contender, chunksize=1) as parallel_map:
        sums = parallel_map(examine, items)
        if "further" in arguments:
            start_s = time.perf_counter()
            if parallel_map(examine, items) != sums:
                raise RuntimeError("a further map has another answer")
            print(time.perf_counter() - start_s)
    return sums


if __name__ == "__main__":
    run(loop)
