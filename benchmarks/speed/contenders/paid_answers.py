"""Get an answer for each item, and keep it for later runs: by hand, or with map-reduce.

    paid_answers.py PROGRAM ITEM_KIND ITEMS NEW_ITEMS ANSWER_BYTES CALL_LOG

A call takes no time. It appends one byte to CALL_LOG. The programs by hand keep their database in
``MR_CACHE_FOLDER``. No program holds all answers in memory.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import pickle
import queue
import sqlite3
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from lib import measure

CONCURRENCY = 32
ATTEMPTS = 3
WINDOW_ITEMS = 10_000
KEYS_PER_QUERY = 2000
COMMIT_INTERVAL_S = 1.0
STORE = "INSERT OR REPLACE INTO answers VALUES (?, ?)"

Ask = Callable[[object], str]


@dataclass
class Review:
    id: str
    text: str
    stars: int


def text_of(name: str) -> str:
    return f"Review {name}: the parcel came on time, but the lid of the kettle does not close well."


ITEM_KINDS: dict[str, Callable[[str], object]] = {
    "text": text_of,
    "dict": lambda name: {"id": name, "text": text_of(name), "stars": 3},
    "dataclass": lambda name: Review(name, text_of(name), 3),
}


def make_items(kind: str, count: int, new_count: int) -> list[object]:
    """Return ``count`` items, and ``new_count`` further ones spread evenly among them."""
    make, items = ITEM_KINDS[kind], []
    for number in range(count):
        items.append(make(str(number)))
        if (number + 1) * new_count // count > number * new_count // count:
            items.append(make(f"new-{number}"))
    return items


def ask_service(call_log: str, answer_bytes: int, item: object) -> str:
    descriptor = os.open(call_log, os.O_WRONLY | os.O_APPEND)
    os.write(descriptor, b".")
    os.close(descriptor)
    return hashlib.shake_128(repr(item).encode()).hexdigest(answer_bytes // 2)


def ask_with_retries(ask: Ask, item: object) -> str:
    for attempt in range(ATTEMPTS - 1):
        try:
            return ask(item)
        except OSError:
            time.sleep(0.5 * 2**attempt)
    return ask(item)


def open_database() -> contextlib.closing[sqlite3.Connection]:
    folder = os.environ["MR_CACHE_FOLDER"]
    os.makedirs(folder, exist_ok=True)
    database = sqlite3.connect(f"{folder}/answers.db", check_same_thread=False)
    database.execute("PRAGMA journal_mode = WAL")
    database.execute("PRAGMA synchronous = NORMAL")
    database.execute("CREATE TABLE IF NOT EXISTS answers (key BLOB PRIMARY KEY, answer BLOB)")
    return contextlib.closing(database)


def key_of(item: object) -> bytes:
    return hashlib.sha256(repr(item).encode()).digest()[:16]


def find(database: sqlite3.Connection, key: bytes) -> str | None:
    row = database.execute("SELECT answer FROM answers WHERE key = ?", (key,)).fetchone()
    return pickle.loads(row[0]) if row else None


def find_many(database: sqlite3.Connection, keys: list[bytes]) -> dict[bytes, str]:
    answers = {}
    for start in range(0, len(keys), KEYS_PER_QUERY):
        batch = keys[start : start + KEYS_PER_QUERY]
        placeholders = ",".join("?" * len(batch))
        query = f"SELECT key, answer FROM answers WHERE key IN ({placeholders})"
        for key, answer in database.execute(query, batch):
            answers[key] = pickle.loads(answer)
    return answers


def usual_by_hand(ask: Ask, items: list[object]) -> Iterator[str]:
    """Each thread looks its item up, makes the call if necessary, and commits the answer."""
    lock = threading.Lock()

    def get_answer(item: object) -> str:
        key = key_of(item)
        with lock:
            answer = find(database, key)
        if answer is None:
            answer = ask_with_retries(ask, item)
            with lock, database:
                database.execute(STORE, (key, pickle.dumps(answer)))
        return answer

    with open_database() as database, ThreadPoolExecutor(CONCURRENCY) as pool:
        for start in range(0, len(items), WINDOW_ITEMS):
            yield from pool.map(get_answer, items[start : start + WINDOW_ITEMS])


def tuned_by_hand(ask: Ask, items: list[object]) -> Iterator[str]:
    """Only missing items reach the threads, and their answers are committed once a second."""
    ended: queue.SimpleQueue[Future[str]] = queue.SimpleQueue()
    with open_database() as database, ThreadPoolExecutor(CONCURRENCY) as pool:
        for start in range(0, len(items), WINDOW_ITEMS):
            window = items[start : start + WINDOW_ITEMS]
            keys = [key_of(item) for item in window]
            answers = find_many(database, keys)
            calls = {}
            for key, item in zip(keys, window, strict=True):
                if key not in answers:
                    call = pool.submit(ask_with_retries, ask, item)
                    calls[call] = key
                    call.add_done_callback(ended.put)
            while calls:
                commit_at_s = time.monotonic() + COMMIT_INTERVAL_S
                with database, contextlib.suppress(queue.Empty):
                    while calls and (left_s := commit_at_s - time.monotonic()) > 0:
                        call = ended.get(timeout=left_s)
                        key = calls.pop(call)
                        answers[key] = call.result()
                        database.execute(STORE, (key, pickle.dumps(answers[key])))
            yield from (answers[key] for key in keys)


def with_map_reduce(ask: Ask, items: list[object], *, is_pipeline: bool) -> Iterator[str]:
    # Imported here, so that it does not count for the programs by hand.
    from map_reduce import Options, ServerInterface

    cached = Options(cache=True)
    with ServerInterface(quiet=True, progress=False) as server:
        if server.is_embedded == os.path.exists(os.environ["MAP_REDUCE_CLUSTER_FILE"]):
            sys.exit("The program does not run where the benchmark expects it.")
        if is_pipeline:
            source = server.read(items, options=cached)
            yield from source.map(ask, concurrency=CONCURRENCY, retry=ATTEMPTS)
        else:
            yield from server.map(
                ask, items, concurrency=CONCURRENCY, retry=ATTEMPTS, options=cached
            )


PROGRAMS: dict[str, Callable[[Ask, list[object]], Iterator[str]]] = {
    "tuned": tuned_by_hand,
    "usual": usual_by_hand,
    "map": partial(with_map_reduce, is_pipeline=False),
    "pipeline": partial(with_map_reduce, is_pipeline=True),
}


def main(program: str, kind: str, count: str, new_count: str, size: str, call_log: str) -> None:
    items, checksum = make_items(kind, int(count), int(new_count)), 0
    for answer in PROGRAMS[program](partial(ask_service, call_log, int(size)), items):
        checksum = zlib.crc32(answer.encode(), checksum)
    measure.report_digest(lambda: f"{checksum:08x}")


if __name__ == "__main__":
    main(*sys.argv[1:])
