"""Nodes write saved files directly to a shared folder, even if a node or the script dies."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from waiting import eventually

from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.errors import NoNodeError
from map_reduce.execution.pipeline import staging
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

pytestmark = pytest.mark.long

WAIT_S = 120


@pytest.fixture(scope="module")
def cluster():
    with ChaosCluster(3, settings=SETTINGS) as ring:
        yield ring


@pytest.fixture
def server(cluster):
    with cluster.server() as client:
        yield client


def bytes_written():
    return int(Path("/proc/self/io").read_text().split()[3])


@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/proc/self/io"), reason="only Linux counts the bytes")
def test_script_writes_under_one_percent_of_sorted_output(server, tmp_path):
    lines = [os.urandom(500).hex() + "\n" for _ in range(8000)]
    (source := tmp_path / "lines.txt").write_text("".join(lines))
    # Warm up first, so that writing .pyc files is not counted.
    server.read(["b", "a"]).sort().save(tmp_path / "imports")
    before = bytes_written()
    saved = server.read(source).sort().save(tmp_path / "sorted", "lines")
    assert bytes_written() - before < source.stat().st_size / 100
    assert "".join(map(Path.read_text, saved)) == "".join(sorted(lines))


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit, NoNodeError])
def test_interrupted_save_can_be_finished_after_attach(server, tmp_path, monkeypatch, error):
    started = []

    def interrupt(handle, *_, **__):
        started.append(handle.id)
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(PipelineHandle, "save", interrupt)
        with pytest.raises(error):
            server.read(["a"]).map(lambda a: {"x": a * 100_000}).save(tmp_path, "csv", header=False)
    handle = server.attach(*started)
    handle.wait(WAIT_S)
    assert len([*tmp_path.glob(".staging-*/*")]) == 2
    [path] = handle.save(tmp_path)
    assert path.read_text().split() == ["x", "a" * 100_000]
    assert [*tmp_path.iterdir()] == [path]


@pytest.mark.slow
def test_sorted_save_survives_node_death_during_file_write(tmp_path):
    out = tmp_path / "out"
    gate = tmp_path / "open"
    lines = [f"{n * 7 % 4000:04}" * 250 for n in range(4000)]
    put = staging._LocalStagingFolder.put

    def put_half(place, path, name):
        if not gate.exists():
            (place._folder / name).write_bytes(path.read_bytes()[:1000])
            (tmp_path / f"held-{os.getpid()}").touch()
            eventually(gate.exists, WAIT_S)
            (place._folder / name).unlink()
        put(place, path, name)

    class Line(str):
        # This hook runs in every worker that unpickles lines to sort them.
        def __setstate__(self, state):
            staging._LocalStagingFolder.put = put_half

        def __reduce__(self):
            return Line, (str(self),), True

    with ChaosCluster(3, settings=SETTINGS) as ring, ring.server() as server:
        pipeline = server.read(lines).map(Line).sort(str)
        with ThreadPoolExecutor(1) as thread:
            saving = thread.submit(pipeline.save, out, "lines")
            try:
                eventually(lambda: len([*tmp_path.glob("held-*")]) >= 3, WAIT_S)
                ring.kill(ring.running[-1])
            finally:
                gate.touch()
            saved = saving.result(WAIT_S)
        assert pipeline._last_run.monitor.final_status.progress.stages[-1].records < len(lines)
    assert "".join(map(Path.read_text, saved)).split() == sorted(lines)
    assert sorted(out.iterdir()) == saved


def test_the_file_of_a_killed_node_is_not_published(cluster, server, tmp_path):
    out, gate = tmp_path / "out", tmp_path / "open"

    def widen(letter):
        put = staging._LocalStagingFolder.put

        def put_and_wait(*arguments):
            put(*arguments)
            eventually(gate.exists, WAIT_S)

        # Apply the patch here, so that it takes effect in the worker process.
        staging._LocalStagingFolder.put = put_and_wait
        return letter * 100_000

    a, b, c = (server.read([letter]) for letter in "abc")
    with ThreadPoolExecutor(1) as thread:
        saving = thread.submit(a.concat(b).concat(c).map(widen).save, out, "lines")
        try:
            eventually(lambda: len([*out.glob(".staging-*/*")]) >= 4, WAIT_S)
            cluster.kill(cluster.running[-1])
        finally:
            gate.touch()
        saved = saving.result(WAIT_S)
    assert [path.read_text() for path in saved] == [letter * 100_000 + "\n" for letter in "abc"]
    assert sorted(out.iterdir()) == saved
