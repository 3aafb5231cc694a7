"""Runs the documented commands that need a cluster or a script's job history."""

from __future__ import annotations

import re
import subprocess
from urllib.request import urlopen

import pytest
from manual_pages import (
    COMMAND,
    ROOT,
    copy_examples,
    environment,
    run_command,
    run_python_blocks,
    with_current_python,
)

pytestmark = pytest.mark.long

README = "README.md"
CLUSTER = "docs/guides/move-to-a-cluster.md"
DEBUGGING = "docs/guides/bad-records-and-debugging.md"
CACHE = "docs/guides/resume-and-reuse.md"

TESTED_ELSEWHERE = {"run", "slurm-script", "up", "down"}
"""Commands covered by ``test_docs.py``, ``test_slurm.py`` and ``tests/cli/ssh_setup``."""


def read(page):
    return (ROOT / page).read_text(encoding="utf-8")


def commands_of(page):
    return [line for line in COMMAND.findall(read(page)) if line.split()[1] not in TESTED_ELSEWHERE]


def find_job(listing, mark):
    """Return the job id from the last line of ``map-reduce jobs`` that contains ``mark``."""
    lines = [line for line in listing.splitlines() if mark in line]
    return re.search(r"\b[0-9a-f]{8,}\b", lines[-1])[0]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, str(tmp_path / name))
    return copy_examples(tmp_path)


@pytest.fixture
def cluster(folder):
    """Start the README's cluster, and yield the commands shown between its start and stop."""
    start, *others, stop = commands_of(README)
    run_command(start, folder)
    try:
        yield others
    finally:
        assert run_command(stop, folder) == "stopped 3 nodes\n"


def test_every_guide_with_cluster_commands_is_covered():
    guides = [str(path.relative_to(ROOT)) for path in (ROOT / "docs/guides").glob("*.md")]
    assert {*filter(commands_of, guides)} == {CLUSTER, DEBUGGING, CACHE}


def check_views(commands, folder):
    status, dashboard = commands
    assert "3 nodes" in run_command(status, folder)
    command = f"exec {with_current_python(dashboard)}"
    with subprocess.Popen(
        command, shell=True, env=environment(), stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert "No cluster" not in process.stdout.readline()
            link = next(line.strip() for line in process.stdout if "http://" in line)
            with urlopen(link, timeout=60) as page:
                assert page.headers.get_content_type() == "text/html"
        finally:
            process.terminate()


def test_cluster_guide_examples_run_on_cluster_from_readme(cluster, folder):
    check_views(cluster, folder)
    printed, shown = run_python_blocks(read(CLUSTER), folder)
    assert printed[:-1] == shown[:-1]
    assert re.fullmatch(rf"\[stage 1, map 0( from \d+)?\] {shown[-1]}", printed[-1])
    jobs, fetch = commands_of(CLUSTER)
    job = find_job(run_command(jobs, folder), "visitors")
    assert "192.0.2.4" in run_command(fetch.replace("JOB", job), folder)


@pytest.mark.slow
def test_failed_run_is_replayed_after_script_exits(folder):
    run_python_blocks(read(DEBUGGING), folder)
    jobs, replay = commands_of(DEBUGGING)
    job = find_job(run_command(jobs, folder), "failed")
    assert "(Pdb) 42" in run_command(replay.replace("JOB", job), folder, "p 6 * 7\nq\n")


@pytest.mark.slow
def test_the_cache_is_listed_and_cleared(folder):
    listing, clear = commands_of(CACHE)
    empty = run_command(listing, folder)
    run_python_blocks(read(CACHE), folder)
    assert run_command(listing, folder) != empty
    run_command(clear, folder)
    assert run_command(listing, folder) == empty
