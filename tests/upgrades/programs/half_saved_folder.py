"""Saves into a folder that a killed save has left."""

import os
from pathlib import Path

from map_reduce import ServerInterface

with ServerInterface(quiet=True) as server:
    for mode in ("error", "append", "overwrite"):
        Path("out.txt").mkdir(exist_ok=True)
        Path("out.txt/part-00007.txt").write_text("does not count\n")
        Path("out.txt/.saving").write_text('["part-00007.txt"]\n["part-0')
        print([path.name for path in server.read([mode]).save("out.txt", mode=mode)])
        print({name: Path("out.txt", name).read_text() for name in sorted(os.listdir("out.txt"))})
