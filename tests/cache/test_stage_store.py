"""A stage is stored with its manifest last, and is reused only if all its entries exist."""

from unittest import mock

import pytest
from msgspec.structs import replace

from map_reduce.cache import stages
from map_reduce.cache.store import EntryOwner
from map_reduce.client.cache.restoring import restore_output
from map_reduce.errors import BlockMissingError
from map_reduce.messages import BlockRef, OutputPart
from map_reduce.messages.cache import CachedStage, CacheEntry, StoredStage, derive_key
from map_reduce.messages.stages import StageProgress
from map_reduce.messages.tally import BadRecord, Tally

KEY, EDITION = derive_key("stage"), derive_key("edition")
BLOCK, KEYS, BAD = (BlockRef(name, 1, bytes(16)) for name in ("block", "keys", "bad"))
TALLY = Tally(skipped=(BadRecord("here", "record", "error"),), bad_blocks=(BAD,))
SUMMARY = StageProgress("stage", "done", 1.0)
STORED = StoredStage(EDITION, "", (1, 1), True, SUMMARY, TALLY, 2, 9, ())
CACHED = CachedStage(1, KEY, EDITION)
OUTPUT = (
    [OutputPart(1, b"inline", None), OutputPart(1, b"", BLOCK)],
    [OutputPart(1, b"some ", None), OutputPart(1, b"", KEYS)],
)
ALL = ["0", "1", "sample", "bad-0", "manifest"]


class Entries(dict):
    """A cache store that maps (key, name) to contents, and rejects the entry ``rejected``."""

    rejected = None

    def put(self, key, name, path, owner):
        if name != self.rejected:
            self[key, name] = path.read_bytes()
        return name != self.rejected

    def find(self, keys):
        return {key: [CacheEntry(*pair, 0) for pair in self if pair[0] == key] for key in keys}

    def read(self, entry):
        return self.get((entry.key, entry.name))


@pytest.fixture
def put(tmp_path):
    def put(cached=CACHED, stored=STORED, rejected=None, is_wanted=lambda: True, fetch=None):
        entries = Entries()
        entries.rejected = rejected
        blocks = mock.Mock(get=lambda ref: ref.name.encode())
        blocks.fetch = fetch or (lambda ref, path: path.write_text(ref.name))
        store = stages.StageStore(entries, tmp_path)
        store.put(cached, stored, OUTPUT, blocks, EntryOwner("job", "job"), is_wanted)
        return store, entries, [name for _, name in entries]

    return put


def test_stored_stage_round_trips(put):
    store, _, names = put()
    assert (names, store.find(KEY), store.find(EDITION)) == (ALL, STORED, None)
    assert [*map(store.read, store.find_output(STORED))] == [b"inline", b"block", b"some keys"]
    assert len(store.find_output(replace(STORED, has_sample=False))) == 2
    assert [*map(store.read, store.find_bad_records(STORED))] == [b"bad"]
    assert store.find_bad_records(replace(STORED, tally=Tally())) == []
    assert store.find_bad_records(replace(STORED, tally=replace(TALLY, bad_blocks=()))) is None


def test_restored_stage_keeps_its_sample_apart_from_its_output(put):
    store, _, _ = put()

    def upload(data):
        return BlockRef(data.decode(), len(data), bytes(16))

    restored = restore_output(replace(CACHED, stored=STORED), store, (), upload)
    assert [block.name for block in restored.blocks] == ["inline", "block"]
    assert restored.sample.name == "some keys"


def test_missing_entry_or_damaged_manifest_is_a_miss(put):
    for name in ALL[:-1]:
        store, entries, _ = put()
        del entries[EDITION, name]
        assert (store.find_output(STORED) is None) == (name != "bad-0")
        assert (store.find_bad_records(STORED) is None) == (name == "bad-0")
    entries[KEY, "manifest"] = b"damaged"
    assert store.find(KEY) is None


def test_manifest_is_not_stored_after_a_failure_or_cancellation(put):
    for count, name in enumerate(ALL[:-1]):
        assert put(rejected=name)[2] == ALL[:count]
        assert put(is_wanted=iter([True] * count + [False]).__next__)[2] == ALL[:count]
    assert put(fetch=mock.Mock(side_effect=BlockMissingError("lost")))[2] == ["0"]


def test_output_that_is_not_worth_storing_is_stored_only_if_broadcast(put):
    cached = replace(CACHED, keeps_output=False)
    assert put(cached)[2] == ["bad-0", "manifest"]
    assert put(cached, replace(STORED, summary=replace(SUMMARY, is_broadcast=True)))[2] == ALL


def test_nothing_is_stored_if_any_input_file_has_changed(put, monkeypatch):
    monkeypatch.setattr(stages, "is_unchanged", lambda stamp: stamp == "same")
    assert put(replace(CACHED, stamps=("same", "same")))[2] == ALL
    assert put(replace(CACHED, stamps=("same", "edited")))[2] == []
