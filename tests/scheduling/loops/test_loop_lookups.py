"""A loop's cache lookups are served in order by a background thread."""

import threading
from unittest import mock

import msgspec

from map_reduce.execution.calls.lookup_channel import build_reply
from map_reduce.scheduling.loops.lookups import LoopLookups


def test_queued_lookups_are_served_on_their_own_links_before_reader_closes():
    before = {*threading.enumerate()}
    fake = mock.Mock()
    fake.reader.find.side_effect = [[None], [None, None]]
    fake.reader.has_old_results = lambda: False
    request = msgspec.msgpack.encode([])
    lookups = LoopLookups(fake.reader)
    [thread] = {*threading.enumerate()} - before
    lookups.look_up(fake.first, request)
    lookups.look_up(fake.second, request)
    lookups.close()
    thread.join(60)
    assert thread.daemon
    assert not thread.is_alive()
    assert fake.mock_calls == [
        mock.call.reader.find([]),
        mock.call.first.reply(build_reply(lambda keys: [None], request)),
        mock.call.reader.find([]),
        mock.call.second.reply(build_reply(lambda keys: [None, None], request)),
        mock.call.reader.close(),
    ]
