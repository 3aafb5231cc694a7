"""The fields of ``map-reduce status``, and the check that a stopped node has exited."""

from __future__ import annotations

import ast
import inspect
import os
import subprocess
import sys
import textwrap
from typing import Any

import msgspec
import pytest
from message_samples import sample

from map_reduce.cli.status import status_json, status_text
from map_reduce.client.cluster.status import ClusterStatus
from map_reduce.client.cluster.stop import _is_running
from map_reduce.messages import HealthProblem, NodeStatus
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server.node import Node


def other(value: Any) -> Any:
    """Return a different value of the same type."""
    if isinstance(value, msgspec.Struct):
        first = value.__struct_fields__[0]
        return msgspec.structs.replace(value, **{first: other(getattr(value, first))})
    return {int: 7, float: 700.0, str: "other", tuple: ()}[type(value)]


LEFT_OUT = {
    status_json: {"watched", "log", "job_bytes", "claims", "clock_s"},
    status_text: {"block_bytes", "predecessor", "successors", "python"}
    | {"gpus", "nodes_known", "log", "job_bytes", "claims", "clock_s"},
}


@pytest.mark.parametrize("field", NodeStatus.__struct_fields__)
def test_status_output_shows_every_node_status_field(field: str) -> None:
    node = msgspec.structs.replace(sample(NodeStatus), problems=(HealthProblem("disk", "full"),))
    changed = msgspec.structs.replace(node, **{field: other(getattr(node, field))})
    for show, left_out in LEFT_OUT.items():
        now, then = (show(ClusterStatus("", (each,), ())) for each in (node, changed))
        message = f"{show.__name__} in cli/status.py does not show {field}; is that wanted?"
        assert (now == then) == (field in left_out), message


def test_node_fills_every_status_field() -> None:
    [constructed] = [
        call
        for call in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(Node._status))))
        if isinstance(call, ast.Call) and ast.unparse(call.func) == "NodeStatus"
    ]
    assert {keyword.arg for keyword in constructed.keywords} == {*NodeStatus.__struct_fields__}


def test_zombie_node_process_is_not_reported_as_running() -> None:
    # No session is needed, because local nodes are checked without a request.
    access: Any = None
    command = [sys.executable, "-c", "input()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        member = Member(Address("127.0.0.1", 1), 1)
        node = NodeStatus(member, process.pid, 1, 0, 0, 0, (), None, (), "", "")
        assert _is_running(access, node)
        process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert not _is_running(access, node)
