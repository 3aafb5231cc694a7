"""Rows, keys and fixtures for tests of the files that store call results."""

import msgspec
import pytest

from map_reduce.cache import delayed_sync
from map_reduce.cache.call_results import files
from map_reduce.cache.call_results.merging import Merger
from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.cache.call_results.writer import CallResultWriter
from map_reduce.cache.folder_store import FolderStore
from map_reduce.cache.store import EntryOwner
from map_reduce.execution.calls.journal import JournalRow
from map_reduce.messages.cache import derive_key
from map_reduce.messages.call_cache import CallResultKey
from map_reduce.messages.identifiers import digest_of

KEY, OTHER_KEY = derive_key("ask"), derive_key("other")
OWNER = EntryOwner("0" * 64, "job")
TOKENS = (("Reply", "token"),)


def digest(value):
    return digest_of(repr(value).encode())


def row(number, item=None, origin=None, size=0, **changes):
    key = key_of(number if item is None else item, number if origin is None else origin)
    pickled = b"answer %d;" % number + bytes(size)
    made = JournalRow(number, key.digest, key.origin, False, False, pickled, {}, [], number + 1)
    return msgspec.structs.replace(made, **changes)


def key_of(item, origin=None, *rest):
    return CallResultKey(digest(item), digest(item if origin is None else origin), *rest)


def numbers_of(answers):
    return [one and int(one.pickled.partition(b";")[0].split()[1]) for one in answers]


def found(source, count, key=KEY):
    """Look up the first ``count`` items, and return the number in each result, or None."""
    own = source if isinstance(source, CallResultReader) else CallResultReader(source, key)
    keys, answers = [*map(key_of, range(count))], []
    while len(answers) < count:
        answers += own.find(keys[len(answers) :])
    return numbers_of(answers)


@pytest.fixture(autouse=True)
def no_delayed_sync(monkeypatch):
    monkeypatch.setattr(delayed_sync.DelayedSync, "add", lambda *paths: None)


@pytest.fixture
def store(tmp_path):
    return FolderStore(tmp_path / "cache", 1024)


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "cache" / "entries-1" / "keys" / KEY


@pytest.fixture
def add(tmp_path, monkeypatch):
    """Stores each list of rows as a file, without merging."""

    def add(store, *lists, key=KEY, owner=OWNER, tokens=TOKENS):
        with monkeypatch.context() as patch:
            patch.setattr(CallResultWriter, "_merge", lambda self: None)
            for rows in lists:
                CallResultWriter(store, key, owner, tmp_path).add(tokens, rows)

    return add


@pytest.fixture
def put(tmp_path):
    def put(store, key, name, data, owner=OWNER):
        (tmp_path / "entry").write_bytes(data)
        assert store.put(key, name, tmp_path / "entry", owner)

    return put


def singles(count, **changes):
    return [[row(number, **changes)] for number in range(count)]


def merge_all(store, scratch):
    return Merger(store, scratch).merge(files.list_files(store, KEY))


def damage(path, text):
    data = path.read_bytes()
    assert text in data
    path.write_bytes(data.replace(text, bytes(len(text))))
