"""The output, download folder and call count of an attempt, in both kinds of pool."""

from unittest import mock

from msgspec.structs import replace
from worker_orders import order

from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.work import Counts, Failed, MapOutput
from map_reduce.util.running_task import DOWNLOADS
from map_reduce.workers import attempts
from map_reduce.workers.interface import downloads_folder

OUTPUT, FAILED = MapOutput("name", (), Counts()), Failed(None, retry=True)


def test_only_small_map_output_is_returned_as_bytes(scratch, monkeypatch):
    def run_attempt(*arguments):
        arguments[-1].extend(b"small")
        folders.append(DOWNLOADS.get())
        return outcome, path

    monkeypatch.setattr(attempts, "run_attempt", run_attempt)
    folders, before = [], DOWNLOADS.get()
    for outcome, path, expected, parent in [
        (OUTPUT, None, b"small", scratch),
        (OUTPUT, scratch / "file", scratch / "file", scratch),
        (replace(OUTPUT, kept="kept"), None, None, scratch),
        (FAILED, None, None, scratch / "missing"),
    ]:
        made = order(abs, [], job_id="check-a-1")
        result = attempts.run_order(made, None, parent / "worker/output", *[None] * 5)
        assert result == (outcome, expected), path
    assert folders == [downloads_folder(scratch, "a")] * 3 + [None]
    assert DOWNLOADS.get() == before


def test_status_before_the_first_call_contains_only_the_quota():
    quota = Allowance(version=3)
    for latest, status, expected in [
        (None, None, None),
        ((quota, 0.0), None, CallStatus(quota)),
        ((quota, 0.0), "status", "status"),
    ]:
        tracker = mock.Mock(allowance=latest, call_status=mock.Mock(return_value=status))
        assert attempts.find_call_status(tracker) == expected


def test_started_calls_are_counted_only_for_failures_with_call_limits():
    plain = order(abs, [], phase="map")
    limited = replace(plain, work=replace(plain.work, calls="limits"))
    for outcome, made, status, expected in [
        (FAILED, limited, mock.Mock(started=4), replace(FAILED, calls_started=4)),
        (FAILED, limited, None, replace(FAILED, calls_started=0)),
        (FAILED, plain, None, FAILED),
        (FAILED, order(abs, []), None, FAILED),
        (OUTPUT, limited, None, OUTPUT),
    ]:
        tracker = mock.Mock(call_status=mock.Mock(return_value=status))
        assert attempts.add_started_call_count(outcome, made, tracker) == expected
