"""Keep a table of embedded paragraphs equal to a folder of documents.

Each run embeds only the paragraphs that are new, writes only the rows that differ, and deletes the
rows of removed paragraphs and documents. This needs the extra ``sql``.
python examples/document_index.py
"""

import os
import sqlite3
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from map_reduce import Cache, Options, ServerInterface, WholeFiles, origin

DIMENSIONS = 8


def split(document: str) -> Iterator[dict[str, Any]]:
    name = Path(origin().file).name
    for number, text in enumerate(document.strip().split("\n\n")):
        yield {"document": name, "number": number, "text": text}


def embed(texts: list[str]) -> list[list[int]]:
    """Count the words of each text by their hash. Call your model or service here instead."""
    vectors = [[0] * DIMENSIONS for _ in texts]
    for vector, text in zip(vectors, texts, strict=True):
        for word in text.lower().split():
            vector[zlib.crc32(word.encode()) % DIMENSIONS] += 1
    return vectors


def update_index(server: ServerInterface, folder: Path) -> None:
    options = Options(cache=Cache(per_item=True))
    chunks = server.read(WholeFiles(folder / "*.md"), options=options).flat_map(split)
    rows = chunks.with_column("vector", embed, "text", batch_size=32, concurrency=4)
    print(rows.estimate())
    # For PostgreSQL with pgvector, create the table with a vector column, and change the URL.
    url = f"sqlite:///{folder}/index.db"
    rows.to_sql(url, "chunks", key=["document", "number"], mode="overwrite")

    with closing(sqlite3.connect(folder / "index.db")) as database:
        for row in database.execute("select * from chunks order by document, number"):
            print("   ", *row)


with tempfile.TemporaryDirectory() as temporary:
    # A temporary cache makes every run of this program start with an empty index.
    os.environ["MR_CACHE_FOLDER"] = f"{temporary}/cache"
    folder = Path(temporary)
    with ServerInterface() as server:
        (folder / "install.md").write_text("Download it.\n\nUnpack it.\n\nRun the installer.")
        (folder / "license.md").write_text("Use it freely.")
        (folder / "support.md").write_text("Call us.\n\nWe answer on Mondays.")
        update_index(server, folder)

        (folder / "install.md").write_text("Download it.\n\nOpen the file.")
        (folder / "support.md").unlink()
        update_index(server, folder)
