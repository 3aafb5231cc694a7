"""Data compression changes neither results nor cache keys."""

from operator import itemgetter

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.session.local_cluster import LocalCluster

pytestmark = pytest.mark.long

ROWS = [{"id": n * 7919 % 20_011, "text": f"row {n} " * 9} for n in range(20_000)]


def test_compression_shrinks_stored_data_without_changing_results(monkeypatch):
    monkeypatch.setenv("MR_COMPRESSION", "2")
    with (
        LocalCluster(2, slots=1) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
    ):
        job = server.startup(ROWS, lambda _, row: [(row["id"], row)], lambda _, rows: rows[0])
        assert job.result() == {row["id"]: row for row in ROWS}
        assert 0 < job.report.stored_bytes < sum(len(row["text"]) for row in ROWS) / 2
        kept = server.read(ROWS).persist()
        assert kept.sort("id").collect() == sorted(ROWS, key=itemgetter("id"))
        assert kept.join(kept, "id").count() == len(ROWS)


def test_cache_keys_do_not_depend_on_compression(monkeypatch, tmp_path):
    calls = str(tmp_path / "calls")

    def index(key, row):
        if key == 0:
            with open(calls, "a") as file:
                file.write("!")
        yield row["text"], key

    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    for setting in "202":
        monkeypatch.setenv("MR_COMPRESSION", setting)
        with ServerInterface(quiet=True) as server:
            rows = server.startup(ROWS, lambda n, row: [(n, row)], lambda _, rows: rows[0])
            job = server.startup(rows, index, lambda _, keys: keys, options=Options(cache=True))
            assert job.result() == {row["text"]: [n] for n, row in enumerate(ROWS)}
    assert (tmp_path / "calls").read_text() == "!"
