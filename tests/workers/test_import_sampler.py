"""Attributing a worker's loading time to imports."""

import sys
from types import SimpleNamespace

from map_reduce.pickling import PROCESS
from map_reduce.workers.child.import_sampler import ImportSampler


def stack(*modules, function="<module>"):
    frame = None
    for name in modules:
        code = SimpleNamespace(co_name=function)
        frame = SimpleNamespace(f_code=code, f_globals={"__name__": name}, f_back=frame)
    return frame


def test_time_goes_to_outermost_installed_module(monkeypatch):
    monkeypatch.setitem(sys.modules, "mine.part", SimpleNamespace())
    monkeypatch.setattr(PROCESS, "files", {"mine": "mine.py"})
    sampler = ImportSampler(10)
    others = "__main__", "map_reduce.errors", "os.path", "mine.part", "unloaded", None
    sampler.sample(stack(*others, "pytest", "msgspec"), 11)
    sampler.sample(stack("pytest", function="call"), 13)
    sampler.sample(stack("msgspec"), 17)
    sampler.sample(stack("pytest"), 25)
    sampler.sample(stack("pytest"), 24)
    assert sampler.seconds == {"pytest": 9, "msgspec": 4}
