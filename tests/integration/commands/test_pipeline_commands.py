"""The commands and methods that take a job id also work for pipelines."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from map_reduce import ServerInterface
from map_reduce.cli.entry_point import main
from map_reduce.errors import JobCancelledError

pytestmark = pytest.mark.long

WAIT_S = 60.0


@pytest.fixture
def address(local_cluster):
    return str(local_cluster.nodes[0].address)


@pytest.fixture
def server(address):
    with ServerInterface(address, quiet=True) as interface:
        yield interface


@pytest.fixture
def command(address, capsys):
    def call(*arguments, status=0):
        capsys.readouterr()
        assert main([*map(str, arguments), "--address", address]) == status
        output = capsys.readouterr()
        return output.err if status else output.out

    return call


def test_a_finished_pipeline_is_shown_fetched_and_released(server, command, tmp_path):
    orders = server.read([{"id": number % 2} for number in range(99)])
    names = server.read([{"id": 0, "name": "a"}, {"id": 1, "name": "b"}])
    job = orders.join(names, on="id").count_by(lambda pair: pair[1]["name"]).sort().start()
    job.wait(WAIT_S)
    stages = job.progress.stages
    assert [stage.state for stage in stages] == ["done", "skipped", "skipped", *["done"] * 3]
    assert (stages[3].records, stages[3].items) == (99, 2)
    assert "1  broadcast" in str(job.explain())
    assert job.explain().stages == server.record(job.id).stages == stages

    assert command("show", job.id).count("1  broadcast") == 1
    shown = json.loads(command("show", job.id, "--json"))
    assert shown["stages"][0]["is_broadcast"]
    assert shown["explanation"]["stages"] == shown["stages"]
    listed = {line["id"]: line for line in json.loads(command("jobs", "--json"))}
    assert listed[job.id]["stages"] == shown["stages"]
    assert "\n    4 stages" in command("jobs")

    assert command("fetch", job.id) == "a\t50\nb\t49\n"
    assert json.loads(command("fetch", job.id, "--json", "--top", 1)) == ["a", 50]
    command("fetch", job.id, "--output", tmp_path / "out")
    assert (tmp_path / "out" / "part-00000.jsonl").read_text() == '["a",50]\n["b",49]\n'
    by = ("--output", tmp_path / "by", "--by", "builtins:str")
    assert "is a pipeline" in command("fetch", job.id, *by, status=2)
    assert "was released" in command("release", job.id)
    assert {past.id: past.stages for past in server.history()}[job.id] == stages


def test_non_pair_items_are_printed_but_rejected_by_top(server, command):
    job = server.read([1]).map(lambda number: print("saw", number) or {"n": number}).start()
    assert json.loads(command("fetch", job.id, "--json")) == {"n": 1}
    assert "ranks (key, value) pairs" in command("fetch", job.id, "--top", 1, status=1)
    assert "saw 1" in command("logs", job.id, "--follow")
    assert server.attach(job.id).result(WAIT_S) == [{"n": 1}]


def test_a_pipeline_is_cancelled_in_a_later_stage(server, command, tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    counts = server.read([{"path": str(pipe)}]).count_by("path")
    job = counts.map_batches(lambda pairs: [Path(pairs[0][0]).read_text()], size=1).sort().start()
    # Opening the pipe blocks until the second stage opens it for reading.
    with pipe.open("w"):
        assert "stage 2 of 3" in command("jobs")
        assert "stage 2 of 3" in command("status")
        assert "is cancelled" in command("cancel", job.id)
    with pytest.raises(JobCancelledError):
        job.wait(WAIT_S)
    assert "3  not run" in command("show", job.id)


def test_failure_in_later_stage_is_replayed(server, address):
    job = server.read([0, 0]).count_by(abs).map(lambda pair: pair[1] / pair[0]).start()
    with pytest.raises(ZeroDivisionError):
        job.wait(WAIT_S)
    replay = [sys.executable, "-m", "map_reduce", "replay", job.id, "--address", address]
    ended = subprocess.run(replay, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert ended.returncode == 1
    assert "ZeroDivisionError" in ended.stderr
    assert "tasks/program.py" not in ended.stderr


def test_stage_names_omit_url_credentials(server):
    column = "ftp://me:hunter2@h/"  # pragma: allowlist secret
    job = server.read([{column: 1}]).count_by(column).start()
    assert job.result(WAIT_S) == [(1, 1)]
    assert job.progress.stage.name == "count_by('ftp://h/')"
