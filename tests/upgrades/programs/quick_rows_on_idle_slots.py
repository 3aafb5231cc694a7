"""Quick rows that are slow in total keep their order, their float sum and their saved bytes."""

import zlib
from pathlib import Path

from map_reduce import Files, ServerInterface, reducers


def invert(line):
    sum(range(3000))
    return 1 / (int(line) + 1)


Path("numbers.txt").write_text("".join(f"{number}\n" for number in range(20_000)))
with ServerInterface("embedded", slots=3, quiet=True) as server:
    floats = server.read(Files("numbers.txt")).map(invert)
    print(zlib.crc32(repr(floats.collect()).encode()))
    print(floats.map(lambda number: (0, number)).reduce_by_key(reducers.sum).collect())
    paths = server.read(Files("numbers.txt")).sort(int).map(invert).save("sorted.jsonl")
    print(zlib.crc32(b"".join(path.read_bytes() for path in paths)))
