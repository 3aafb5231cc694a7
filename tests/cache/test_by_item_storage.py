"""A run that caches by item keeps the rules on which eviction and distinct results depend."""

import os
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from waiting import take_time

from map_reduce import Cache, Options, ServerInterface
from map_reduce.cache.folder_store import FolderStore
from map_reduce.messages.entry_names import ResultFileName
from map_reduce.scheduling.runner.entry_uploads import EntryUploads


def sample(salt, item):
    take_time(0.004)
    return os.urandom(8)


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path))
    with ServerInterface(slots=1, quiet=True) as server:
        yield server


def test_ordered_upload_starts_after_the_earlier_file_is_stored():
    started = []
    stored = []
    driver = SimpleNamespace(start=lambda group, steps: started.append(steps))
    uploads = EntryUploads(driver, lambda name, path: stored.append(name), in_order=True)
    for name in "abc":
        uploads.add(name, Path(name))
    while started:
        [steps] = started
        started.clear()
        list(steps)
    assert stored == [*"abc"]
    assert uploads.wait(0)


@pytest.mark.long
@pytest.mark.parametrize("version", [None, "1"])
def test_paid_results_count_as_used_only_if_one_is_served(server, tmp_path, monkeypatch, version):
    options = Options(cache=Cache(per_item=True, version=version))
    function = partial(sample, "paid")
    # A node lists the paid results once more after their job, so wait until it has stopped.
    with ServerInterface(slots=1, quiet=True) as earlier:
        paid = earlier.read([1], options=options).map(function, retry=1).collect()
    [key] = {p.parent.name for p in tmp_path.glob("*/keys/*/*") if ResultFileName.parse(p.name)}
    used = []
    find = FolderStore.find

    def record_use(store, keys, *, is_automatic=False):
        keys = [*keys]
        used.extend(() if is_automatic else keys)
        return find(store, keys, is_automatic=is_automatic)

    monkeypatch.setattr(FolderStore, "find", record_use)
    for items in [2], [2, 3]:
        server.read(items, options=options).map(function).collect()
    assert key not in used
    assert server.read([1, 2], options=options).map(function).collect()[:1] == paid
    assert key in used
