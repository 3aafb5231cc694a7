"""Jobs report their owner, their input, and who cancelled them."""

import re

import msgspec
import pytest
from transport_in_memory import THIS_PROCESS

from map_reduce.client.reporting import titles
from map_reduce.client.reporting.titles import make_title
from map_reduce.dht.transport.roles import Caller, Role
from map_reduce.dht.transport.wire import answer, encode_request
from map_reduce.messages import CancelJob, Done, InlineItems, PastJob, Progress, Request
from map_reduce.scheduling.history.entries import SkimmedPastJob


@pytest.mark.parametrize(
    ("name", "shown"),
    [("client.<locals>.<lambda>", "client"), ("<lambda>", "lambda"), ("a.<locals>.b", "b")],
)
def test_a_title_has_the_function_and_the_input(name, shown):
    splits = [InlineItems(b"", 600, 0, False)] * 2
    assert make_title(name, splits).startswith(f"{shown} on 1,200 items")


@pytest.mark.parametrize(
    ("caller", "name"), [(Caller(Role.CLIENT, "alice", frozenset()), "alice"), (THIS_PROCESS, "")]
)
def test_cancelling_user_is_identified_by_certificate(caller, name):
    seen = []
    request = encode_request(Request("", None, CancelJob("a" * 64, by="bob")))
    answer(lambda request: seen.append(request.body.by) or Done(), request, caller)
    assert seen == [name]


def test_job_list_shows_owner_and_accepts_old_entries_without_owner():
    job = PastJob("a" * 64, "words", 1.0, 2.0, 1, Progress(), 0, owner="alice", title="words on a")
    fields = msgspec.to_builtins(job)
    for stored, owner in ((fields, "alice"), (fields[:-2], "")):
        line = msgspec.json.decode(msgspec.json.encode(stored), type=SkimmedPastJob).line()
        assert (line.name, line.owner) == ("words", owner)


def test_long_title_parts_are_truncated_in_the_middle(monkeypatch):
    monkeypatch.setattr(titles, "_script_file_name", lambda: "report.py")
    monkeypatch.setattr(titles, "_describe_input", lambda _: f"access{'-' * 200}12.log")
    assert re.fullmatch(
        r"n+\.\.\.n+ on access-+\.\.\.-+12.log \(report.py\)", make_title("n" * 300, [])
    )
