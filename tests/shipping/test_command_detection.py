"""The search for installed commands sees the modules that are loaded at the time of each job."""

import sys
import types

from map_reduce import ServerInterface
from map_reduce.shipping.commands import find_commands


def test_command_detection_sees_added_replaced_and_removed_modules(monkeypatch):
    running = {"tool": []}
    client = types.ModuleType("tool.jobs")
    client.ServerInterface = ServerInterface
    assert not find_commands(running)

    monkeypatch.setitem(sys.modules, "tool.jobs", client)
    assert find_commands(running)

    monkeypatch.setitem(sys.modules, "tool.jobs", types.ModuleType("tool.jobs"))
    assert not find_commands(running)

    monkeypatch.setitem(sys.modules, "tool.jobs", client)
    monkeypatch.delitem(sys.modules, "tool.jobs")
    assert not find_commands(running)
