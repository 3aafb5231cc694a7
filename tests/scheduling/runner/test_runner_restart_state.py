"""The job data that a task runner restores after a restart, and when that data is deleted."""

import pytest

from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.messages import AttemptId, AttemptsBegun, BlockRef, JobFinished, RestoredWork, names
from map_reduce.scheduling.effects import as_steps
from map_reduce.scheduling.runner.reporter import MasterContact
from map_reduce.scheduling.runner.restart_state import UNKNOWN_S_MAX, DiskAttemptLog, RestoredJobs

JOB = "a" * 64
ATTEMPT = AttemptId(JOB, "map", 3, 1, 2, 40)


def restart(folder, now_s):
    store = DiskBlockStore(folder, temporary=False)
    store.adopt_bytes(BlockRef(names.map_output(ATTEMPT), 0, b""), b"")
    store.adopt_bytes(BlockRef(f"{JOB}/map/0.1.0", 64, b""), bytes(64))
    DiskAttemptLog(folder / "attempts").add(ATTEMPT)
    with open(folder / "attempts" / JOB, "ab") as file:
        file.write(b'\n["torn\0\0')
    store = DiskBlockStore(folder, temporary=False)
    return store, RestoredJobs(
        store, store.map_outputs(), DiskAttemptLog(folder / "attempts"), now_s
    )


def verify_and_prune(jobs, known=None, is_over=False, is_served=False):
    masters = MasterContact(None, lambda job_id: as_steps(lambda: known), lambda job_id: is_over)
    assert [*jobs.verify_and_prune(masters, lambda job_id: is_served)] == []


def test_outputs_found_after_restart_are_verified_before_reuse(tmp_path):
    store, jobs = restart(tmp_path, lambda: 0.0)
    begun = (AttemptsBegun("map", 3, 40, 2, 2),)
    assert jobs.describe(JOB, 0) == RestoredWork((), begun, is_complete=False)
    verify_and_prune(jobs)
    assert jobs.describe(JOB, 0) == RestoredWork(("/map/3.2.1.40",), begun)
    assert jobs.describe(JOB, 1).begun == ()
    assert store.map_outputs() == [names.map_output(ATTEMPT)]


@pytest.mark.parametrize(
    ("later_s", "answers", "is_deleted"),
    [
        (0, {"known": JobFinished(JOB)}, True),
        (0, {"is_over": True}, True),
        (UNKNOWN_S_MAX, {}, True),
        (UNKNOWN_S_MAX - 1, {}, False),
        (UNKNOWN_S_MAX, {"is_served": True}, False),
    ],
)
def test_restored_data_of_finished_or_unknown_job_is_deleted(
    tmp_path, later_s, answers, is_deleted
):
    now_s = [0.0]
    store, jobs = restart(tmp_path, lambda: now_s[0])
    now_s[0] = later_s
    verify_and_prune(jobs, **answers)
    assert (not store.map_outputs()) == is_deleted
    assert (not DiskAttemptLog(tmp_path / "attempts").read()) == is_deleted


def test_restored_job_is_kept_for_whole_timeout_after_it_was_last_known(tmp_path):
    now_s = [0.0]
    _, jobs = restart(tmp_path, lambda: now_s[0])
    for now_s[0], known, is_deleted in [
        (UNKNOWN_S_MAX, "a status", False),
        (2 * UNKNOWN_S_MAX - 1, None, False),
        (2 * UNKNOWN_S_MAX, None, True),
    ]:
        verify_and_prune(jobs, known)
        assert jobs.is_empty == is_deleted


def test_attempt_log_deletes_only_job_files_without_valid_attempts(tmp_path):
    log = DiskAttemptLog(tmp_path)
    for attempt in (ATTEMPT, ATTEMPT, AttemptId("not a job id", "map", 0, 0)):
        log.add(attempt)
    for name in ("b" * 64, "notes"):
        (tmp_path / name).write_bytes((tmp_path / JOB).read_bytes())
    log.delete("notes")
    assert log.read() == [ATTEMPT] * 2
    assert {path.name for path in tmp_path.iterdir()} == {JOB, "notes"}
