"""Looking up cached call results on behalf of a stage's attempts."""

from unittest.mock import Mock

from map_reduce.scheduling.runner import stage_call_cache
from map_reduce.scheduling.runner.stage_call_cache import StageCallResults


def test_lookups_use_reader_journals_use_writer_and_both_are_closed(monkeypatch):
    reader, writer, link = Mock(), Mock(), Mock()
    monkeypatch.setattr(stage_call_cache, "CallResultReader", lambda *args: reader)
    monkeypatch.setattr(stage_call_cache, "CallResultWriter", lambda *args: writer)
    monkeypatch.setattr(stage_call_cache, "build_reply", lambda *arguments: arguments)
    results = StageCallResults(None, "key", None, None)
    for reader.is_empty in (True, False):
        assert results.has_any() is not reader.is_empty
    results.look_up(link, b"request")
    link.reply.assert_called_once_with((reader.find, b"request", reader.has_old_results))
    results.add_journal("path")
    writer.add_journal.assert_called_once_with("path")
    results.close()
    assert (reader.close.call_count, writer.close.call_count) == (1, 1)
