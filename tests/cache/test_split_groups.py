"""Splits with small cached outputs are grouped into one task, but keep separate cache entries."""

from __future__ import annotations

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.cache.folder_store import FolderStore

pytestmark = pytest.mark.long

CACHED = Options(cache=True)
FILES = 70


@pytest.fixture(scope="module")
def server():
    with ServerInterface(slots=2, quiet=True) as interface:
        yield interface


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "in").mkdir()
    for number in range(FILES):
        (tmp_path / "in" / f"{number:02}.txt").write_text(f"{number} {tmp_path}\n")
    return tmp_path / "in"


def pair_up(_, record):
    return [(0, int(record.split()[0]))]


def run(server, data, options=CACHED):
    """Run a job, and return its values, its map task count and the number of reused records."""
    job = server.startup(data, pair_up, lambda key, values: values, options=options)
    return (
        job.result()[0],
        job._monitor.status().progress.map_tasks_total,
        job.report.records_reused,
    )


def test_cached_splits_are_grouped_into_one_task_only_if_adjacent(server, folder):
    numbers = [*range(FILES)]
    assert run(server, folder / "*") == (numbers, FILES, 0)
    assert run(server, folder / "*") == (numbers, 2, FILES)
    (folder / "10.txt").write_text(f"-1 {folder}\n")
    numbers[10] = -1
    assert run(server, folder / "*") == (numbers, 3, FILES - 1)
    assert run(server, folder / "*", Options(cache=True, on_bad_record="skip")) == (
        numbers,
        FILES,
        FILES,
    )


@pytest.mark.parametrize("kind", ["files", "blocks"])
def test_split_group_recomputes_and_stores_lost_entries(server, folder, monkeypatch, kind):
    items = [f"{number} {folder}".ljust(300) for number in range(2000)]
    data, count = (folder / "*", FILES) if kind == "files" else (items, len(items))
    numbers = [*range(count)]
    tasks = run(server, data)[1]
    read, keys = FolderStore.read, []

    def lose_every_second(self, entry):
        if entry.name[0].isdigit():
            keys.append(entry.key)
            if len(keys) % 2:
                return None
        return read(self, entry)

    stored, put = [], FolderStore.put

    def note(self, key, name, *rest):
        stored.append(key)
        return put(self, key, name, *rest)

    monkeypatch.setattr(FolderStore, "read", lose_every_second)
    monkeypatch.setattr(FolderStore, "put", note)
    values, shared_tasks, reused = run(server, data)
    assert values == numbers
    assert shared_tasks < tasks
    assert 0 < reused < count
    assert set(stored) & set(keys) == set(keys[::2])


def test_different_stage_inputs_never_share_a_task(server, folder):
    def run_pipeline():
        lines = server.read(folder / "*", options=CACHED)
        both = lines.map(lambda line: int(line.split()[0])).concat(lines.map(lambda line: -1))
        handle = both.start()
        return handle.result(), handle._monitor.status().progress.map_tasks_total

    expected = [*range(FILES), *[-1] * FILES]
    assert run_pipeline() == (expected, 2 * FILES)
    assert run_pipeline() == (expected, 4)
