"""A sort and a distinct save the same files, byte for byte."""

import zlib

from map_reduce import ServerInterface

rows = [{"n": n * 7 % 3000, "text": f"{n:04}" * 300} for n in range(3000)]
with ServerInterface("embedded", slots=2, quiet=True) as server:
    paths = server.read(rows).sort("n", reverse=True).save("sorted", "csv")
    paths += server.read([row["text"] for row in rows]).distinct().save("different", "text")
    for path in paths:
        print(path.name, zlib.crc32(path.read_bytes()))
