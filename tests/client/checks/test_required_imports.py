"""Imports that must not be reported as required, such as lazy imports."""

import importlib.util
import sys

import pytest

from map_reduce.client.checks.required_imports import find_required_imports
from map_reduce.shipping.modules import UsedModules


def using(*installed, own=()):
    used = UsedModules()
    used.installed.update(installed)
    used.own.update(own)
    return used


@pytest.mark.parametrize(
    ("other", "is_deterministic_failure"),
    [
        ("", True),
        ("'Text.'\nimport os\nfrom sys import path\nSIZES: list[int] = [1, 2 * 3]", True),
        ("def f(): print()\nclass C: pass", True),
        ('if __name__ == "__main__": print()', True),
        ('if __name__ != "__main__": print()', False),
        ('if __name__ == "__main__": pass\nelse: print()', False),
        ("import sys\nsys.modules.setdefault('psutil', sys)", False),
        ("import sys\nsys.modules['psutil'] = sys", False),
        ("from sys import modules\nmodules['psutil'] = modules['os']", False),
        ("from sys import path\npath += ['elsewhere']", False),
        ("try: import psutil\nexcept ImportError: pass", False),
    ],
)
def test_import_is_not_required_if_another_module_might_provide_it(
    tmp_path, monkeypatch, other, is_deterministic_failure
):
    (tmp_path / "own_other.py").write_text(other)
    (tmp_path / "own_work.py").write_text("import psutil\ndef use(): return psutil.pids\nuse()")
    monkeypatch.syspath_prepend(tmp_path)
    work = importlib.import_module("own_work")
    # Register the module as loaded without executing it.
    spec = importlib.util.find_spec("own_other")
    monkeypatch.setitem(sys.modules, "own_other", importlib.util.module_from_spec(spec))

    def late():
        import psutil

        return psutil

    try:
        found = find_required_imports(work.use, using("psutil", own=["own_work", "own_other"]))
        assert [*found] == [("psutil", "the module own_work")] * is_deterministic_failure
        found = find_required_imports(late, using("psutil", own=["own_other"]))
        assert [module for module, _ in found] == ["psutil"] * is_deterministic_failure
    finally:
        del sys.modules["own_work"]


@pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports need Python 3.15")
def test_lazy_import_is_not_reported_as_required(tmp_path, monkeypatch):
    (tmp_path / "lazy_helper.py").write_text("lazy import psutil\nimport pytest")
    monkeypatch.syspath_prepend(tmp_path)

    def use():
        import lazy_helper

        return lazy_helper

    found = find_required_imports(use, using("psutil", "pytest"))
    assert [module for module, _ in found] == ["pytest"]
