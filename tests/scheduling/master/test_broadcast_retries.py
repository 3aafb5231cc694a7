"""Broadcasts, such as the notification that a job has finished, are retried for busy nodes."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from map_reduce.errors import ClusterError, NotListening, Unreachable
from map_reduce.messages import Done, EndJob
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.master.context import END_JOB_TRIES, send_end_job
from map_reduce.server.driver import ThreadDriver

NODE = Member(Address("node", 1), 1)


def silence() -> ClusterError:
    error = Unreachable("no reply in time")
    error.connected = True
    return error


@pytest.mark.parametrize(
    ("answers", "asked"),
    [
        ([silence(), silence(), Done()], 3),
        ([NotListening("it has ended"), Done()], 1),
        ([Unreachable("no way there"), Done()], 1),
        ([silence()] * (END_JOB_TRIES + 1), END_JOB_TRIES),
    ],
    ids=["busy for a while", "ended", "cut off", "silent for long"],
)
def test_broadcast_to_busy_node_is_retried(answers: list[object], asked: int) -> None:
    left = [*answers]

    def ask(*_: object) -> object:
        answer = left.pop(0)
        if isinstance(answer, ClusterError):
            raise answer
        return answer

    nothing: Any = None
    driver = ThreadDriver(SimpleNamespace(ask=ask), nothing, nothing, nothing)
    driver.finish(send_end_job(NODE, EndJob("job", blocks=True)))
    assert len(answers) - len(left) == asked
