"""Routing and uploading the files that a running attempt produces."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from map_reduce.messages.local_files import (
    BAD_RECORDS_FILE,
    PARTIAL_OUTPUT_FILE,
    PARTIAL_RESULTS_FILE,
    SPOOL_FILE,
)
from map_reduce.scheduling.effects import as_steps
from map_reduce.scheduling.runner.attempt_files import AttemptFiles
from map_reduce.scheduling.runner.entry_uploads import EntryUploads


def test_partial_output_gets_only_files_since_previous_one():
    files, outputs, entries = AttemptFiles(), [], {}
    files.take_partial_output, files.take_entry = outputs.append, entries.__setitem__
    numbered = [
        f"{kind}-1" for kind in (BAD_RECORDS_FILE, PARTIAL_RESULTS_FILE, PARTIAL_OUTPUT_FILE)
    ]
    for path, name in enumerate(
        [*numbered, SPOOL_FILE, "entry", PARTIAL_OUTPUT_FILE, BAD_RECORDS_FILE]
    ):
        files.add(name, path)
    assert outputs == [(2, 1, 0), (5, None, None)]
    assert (files.spool, entries, files.bad_records) == (3, {"entry": 4}, 6)


def test_uploads_are_complete_only_after_last_upload_even_if_one_fails():
    def fail(name, path):
        raise OSError("the disk is full")

    started, log = [], []
    uploads = EntryUploads(SimpleNamespace(start=lambda group, steps: started.append(steps)), fail)
    with uploads.hold_open():
        uploads.when_stored(lambda: log.append("stored"))
        uploads.add("journal", Path("journal"))
        for number in range(2):
            uploads.start(as_steps(lambda number=number: log.append(number)))
    with pytest.raises(OSError, match="full"):
        list(started.pop())
    for steps in started:
        assert not uploads.wait(0)
        list(steps)
    assert uploads.wait(0)
    uploads.when_stored(lambda: log.append("immediately"))
    assert log == [0, 1, "stored", "immediately"]
