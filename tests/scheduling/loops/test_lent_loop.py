"""The events and results that a node buffers for a loop's script."""

from types import SimpleNamespace

from map_reduce.messages.loops import LinkCleared
from map_reduce.scheduling.loops.lent_loop import LentLoop, load_results


def test_events_are_ready_up_to_first_unstored_result_and_can_be_dropped():
    loop = LentLoop("job", 0)
    loop.received, loop.results, loop.kept_bytes = 10, {"name": b"x"}, 1
    loop.events.extend("abc")
    loop.unstored = {12, 11}
    assert loop.ready == 11
    loop.unstored.clear()
    assert loop.ready == 13
    loop.drop_events()
    assert (loop.ready, loop.cleared, loop.results, loop.kept_bytes) == (10, LinkCleared(), {}, 0)


def test_calls_are_counted_only_for_call_streams():
    loop = LentLoop("job", 0)
    loop.attempts = {"batch": None, "stream": SimpleNamespace(final_call_count=3)}
    assert loop.count_calls() == LinkCleared((("stream", 3),))


def test_results_are_loaded_only_if_readable_and_within_limit(tmp_path):
    files, one_byte_events = {"name": tmp_path / "result"}, [1, 2]
    assert load_results(one_byte_events, files, 99) is None
    files["name"].write_bytes(b"abc")
    assert load_results(one_byte_events, files, 5) == ({"name": b"abc"}, 5)
    assert load_results(one_byte_events, files, 4) is None
