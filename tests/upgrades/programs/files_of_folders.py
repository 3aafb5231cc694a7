"""Folders and patterns give the same files, also beside a save that was interrupted."""

import tempfile
from pathlib import Path

from map_reduce import Csv, Options, ServerInterface

with (
    ServerInterface("embedded", slots=1, quiet=True) as server,
    tempfile.TemporaryDirectory(dir=".") as folder,
):
    out = Path(folder, "out.csv")
    rows = [{"shop": shop, "n": n} for n, shop in enumerate(["a", "a-b", "b", "a"])]
    server.read(rows).save(out, partition_by="shop")
    for path in (out, out / "**", out / "shop=a", out / "s*" / "part*"):
        print(server.read(Csv(path), options=Options(cache=True)).collect())
    (out / ".saving").write_text('["shop=b/part-00000.csv"]')
    print(server.read(Csv(out / "shop=a" / "*")).collect())
