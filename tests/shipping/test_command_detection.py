"""The search for installed commands sees the modules that are loaded at the time of each job."""

import gc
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


def test_command_detection_tolerates_imports_during_garbage_collection(monkeypatch):
    # A finalizer can release the GIL, which lets another thread import a module.
    def import_or_remove(phase, info):
        if phase == "start" and sys.modules.pop("late", None) is None:
            sys.modules["late"] = types.ModuleType("late")

    monkeypatch.setitem(sys.modules, "late", types.ModuleType("late"))
    thresholds = gc.get_threshold()
    gc.callbacks.append(import_or_remove)
    try:
        for threshold in (1, 2, 3, 4, 5) * 4:
            gc.set_threshold(threshold, 10**6, 10**6)
            assert not find_commands({"tool": []})
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(import_or_remove)
