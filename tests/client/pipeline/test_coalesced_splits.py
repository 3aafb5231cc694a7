"""Coalescing many splits before a shuffle preserves the items and their order."""

from __future__ import annotations

import pytest

from map_reduce import ServerInterface
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.jobs import submission
from map_reduce.scheduling.runner import fetch


@pytest.mark.long
def test_sort_is_stable_when_splits_are_coalesced(tmp_path, monkeypatch):
    for name in ("SPLIT_BYTES_MIN", "SPLIT_BYTES_MAX"):
        monkeypatch.setattr(text_splits, name, 20_000)
    monkeypatch.setattr(submission, "splits_max_for", lambda slots: 3)
    monkeypatch.setattr(fetch, "BLOCK_IN_MEMORY_BYTES_MAX", 0)
    joined, join = [], fetch.NodeInputFetcher._join

    def note(self, pieces, path):
        joined.append((path.name, len(pieces)))
        return join(self, pieces, path)

    monkeypatch.setattr(fetch.NodeInputFetcher, "_join", note)
    lines = [f"{number % 7} {number:9}" for number in range(20_000)]
    (tmp_path / "a").write_text("\n".join(lines))
    with ServerInterface(quiet=True) as server:
        found = server.read(tmp_path / "a").sort(lambda line: line[0]).collect()
    assert found == sorted(lines)
    assert any(name == "split" and pieces > 1 for name, pieces in joined)
