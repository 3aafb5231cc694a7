"""The simulated disk and its store do what the real ones do."""

from __future__ import annotations

import logging
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.errors import MapReduceError
from map_reduce.messages import BlockRef
from map_reduce.messages.identifiers import digest_of
from simulation.blocks.disk import Disk, Store, StoredBlock

CONTENTS = {"a/1": b"abcdef", "a/2": b"", "b/1": b"xyz"}
REFS = [BlockRef(name, len(data), digest_of(data)) for name, data in CONTENTS.items()]
LIES = [BlockRef(ref.name, ref.size_bytes, b"x" * 16) for ref in REFS]

names = st.sampled_from(sorted(CONTENTS))
steps = st.one_of(
    st.tuples(
        st.just("put"), st.sampled_from([*REFS, *LIES]), st.integers(0, 6), st.integers(0, 6)
    ),
    st.tuples(st.just("read"), names, st.integers(0, 7), st.integers(0, 7)),
    st.tuples(st.sampled_from(["discard", "delete_if_damaged", "ref_of"]), names),
    st.tuples(st.just("delete_prefix"), st.sampled_from(["a/", "b/", ""])),
    st.tuples(st.just("reopen")),
    st.tuples(st.just("spoil"), names, st.booleans()),
)


class Real:
    """Wraps a real ``DiskBlockStore``, with methods to reopen it and corrupt its files."""

    def __init__(self, folder):
        self.folder = folder
        self.reopen()

    def reopen(self):
        self.store = DiskBlockStore(self.folder, temporary=False)

    def spoil(self, name, cut):
        path = self.store.path_of(name)
        if path is not None and path.exists():
            path.write_bytes(spoiled(path.read_bytes(), cut))


class Simulated:
    def __init__(self):
        self.disk = Disk(lambda name: None)
        self.reopen()

    def reopen(self):
        self.store = Store(self.disk)

    def spoil(self, name, cut):
        file = self.disk.files.get(name)
        if file is not None:
            self.disk.files[name] = StoredBlock(file.ref, spoiled(file.data, cut))


def spoiled(data, cut):
    return data[:-1] if cut else bytes(byte ^ 1 for byte in data)


def perform(one, step):
    """Run one operation, and return its result or the type of its exception."""
    kind, *arguments = step
    try:
        if kind == "put":
            ref, start, end = arguments
            return one.store.put_chunk(ref, start, CONTENTS[ref.name][start:end])
        if kind in ("reopen", "spoil"):
            return getattr(one, kind)(*arguments)
        answer = getattr(one.store, kind)(*arguments)
    except MapReduceError as error:
        return type(error)
    return None if kind == "delete_prefix" else answer


@pytest.mark.long
@given(st.lists(steps, max_size=25))
@settings(max_examples=150, deadline=None)
def test_simulated_store_behaves_like_real_store(steps):
    logging.disable(logging.ERROR)
    try:
        with tempfile.TemporaryDirectory() as folder:
            real, simulated = Real(Path(folder)), Simulated()
            for step in steps:
                assert perform(real, step) == perform(simulated, step), step
                assert set(real.store.refs()) == set(simulated.store.refs())
    finally:
        logging.disable(logging.NOTSET)
