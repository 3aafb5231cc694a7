"""Automatic results and use records cause no false warning about repeated work."""

import uuid
from pathlib import Path

import pytest

from map_reduce import Cache, Options, ServerInterface
from map_reduce.errors import MapReduceWarning
from map_reduce.messages.entry_names import (
    USED_IDS_PREFIX,
    OutputName,
    ResultFileName,
    holds_automatic_results,
)
from map_reduce.util.user_folders import cache_folder

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")


@pytest.fixture
def server():
    with ServerInterface() as server:
        yield server


@pytest.fixture
def cached(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    return Options(cache=True)


def ask(item):
    return uuid.uuid4().hex


def list_entries(parse):
    paths = [path for path in Path(cache_folder()).glob("entries-1/keys/*/*") if parse(path.name)]
    assert paths
    return paths


def test_removed_limits_warn_only_without_per_item(cached, server):
    server.read([*"abc"], options=cached).map(ask, retry=1).collect()
    with pytest.raises(MapReduceWarning, match="cannot use the results"):
        server.read([*"abc"], options=cached).map(ask).collect()
    by_item = Options(cache=Cache(per_item=True))
    assert len(server.read([*"abc"], options=by_item).map(ask).collect()) == 3


def test_first_limit_reuses_automatic_results_without_warning(cached, server, monkeypatch):
    with monkeypatch.context() as patch:
        # Store the results as a slow step without limits does.
        patch.setattr(
            "map_reduce.cache.call_results.writer.ResultFileName",
            lambda *parts, is_automatic: ResultFileName(*parts, is_automatic=True),
        )
        first = server.read([*"abc"], options=cached).map(ask, retry=1).collect()
    assert all(holds_automatic_results(path.name) for path in list_entries(ResultFileName.parse))
    with pytest.warns(MapReduceWarning, match="cannot use the results"):
        server.read([*"abc"], options=cached).map(ask).collect()
    assert server.read([*"abcd"], options=cached).map(ask, retry=1).collect()[:3] == first


def test_use_records_without_outputs_are_not_earlier_results(cached, server):
    server.read([*"abc"], options=cached).map(ask).collect()
    for path in list_entries(OutputName.parse):
        path.replace(path.with_name(USED_IDS_PREFIX + "0" * 16))
    assert len(server.read([*"abc"], options=cached).map(ask, retry=1).collect()) == 3
