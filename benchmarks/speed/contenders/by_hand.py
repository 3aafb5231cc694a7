"""Count words without a library, as a hand-written reference for other contenders.

    python benchmarks/run.py speed/contenders/by_hand MODE FILE

    processes    multiprocessing, one process per processor
    counter      collections.Counter, one process

``processes`` is hard to beat. All processes, the parent included, take byte ranges of the file from
one queue and add up in their own dict. Each child sends its dict through a pipe as one marshalled
piece. The garbage collector is off, because it would visit millions of live objects. Like the other
contenders, it calls the same ``map`` for each line.
"""

from __future__ import annotations

import collections
import gc
import marshal
import multiprocessing
import os
import sys
from multiprocessing.connection import Connection
from typing import Any

from lib import measure, words

PIECE_BYTES = 2_000_000


def byte_ranges(path: str) -> list[tuple[int, int]]:
    """Return the start and end of pieces of whole lines that cover the file."""
    size = os.path.getsize(path)
    ranges = []
    start = 0
    with open(path, "rb") as file:
        while start < size:
            file.seek(min(start + PIECE_BYTES, size))
            file.readline()
            ranges.append((start, file.tell()))
            start = file.tell()
    return ranges


def count_pieces(path: str, todo: Any) -> dict[str, int]:
    """Count pieces from the queue until it returns None."""
    gc.disable()
    counts: collections.defaultdict[str, int] = collections.defaultdict(int)
    with open(path, "rb") as file:
        while (piece := todo.get()) is not None:
            start, end = piece
            file.seek(start)
            for line in file.read(end - start).decode().split("\n"):
                for word, number in words.map(0, line):
                    counts[word] += number
    return dict(counts)


def child(path: str, todo: Any, result: Connection) -> None:
    result.send_bytes(marshal.dumps(count_pieces(path, todo)))
    result.close()


def count_in_processes(path: str) -> dict[str, int]:
    method = "fork" if "fork" in multiprocessing.get_all_start_methods() else "spawn"
    context: Any = multiprocessing.get_context(method)
    todo = context.SimpleQueue()
    children = []
    for _ in range(measure.processors() - 1):
        parent_end, child_end = context.Pipe(duplex=False)
        process = context.Process(target=child, args=(path, todo, child_end))
        process.start()
        child_end.close()
        children.append((process, parent_end))
    # Start the children first, because the queue's pipe holds only a limited number of unread
    # items.
    for piece in byte_ranges(path):
        todo.put(piece)
    for _ in range(len(children) + 1):
        todo.put(None)
    counts = count_pieces(path, todo)
    for process, result in children:
        for word, number in marshal.loads(result.recv_bytes()).items():
            counts[word] = counts.get(word, 0) + number
        process.join()
    return counts


def count_with_counter(path: str) -> dict[str, int]:
    counts: collections.Counter[str] = collections.Counter()
    with open(path, encoding="utf-8", newline="\n") as file:
        for line in file:
            counts.update(line.split())
    return counts


if __name__ == "__main__":
    how, file_path = sys.argv[1:]
    counting = {"processes": count_in_processes, "counter": count_with_counter}[how]
    measure.report(counting(file_path))
