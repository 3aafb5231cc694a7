"""Imports that look certain, and are not."""

import importlib
import sys

import pytest

from map_reduce.client.needed_imports import find_certain_imports


@pytest.mark.parametrize(
    ("init", "needed"),
    [
        ("'A package.'", [("psutil", "the module shimmed.inner.work")]),
        ("import sys\nsys.modules.setdefault('psutil', sys)", []),
    ],
)
def test_a_package_above_a_module_can_provide_its_import(tmp_path, monkeypatch, init, needed):
    importlib.import_module("psutil")
    (tmp_path / "shimmed/inner").mkdir(parents=True)
    (tmp_path / "shimmed/__init__.py").write_text(init)
    (tmp_path / "shimmed/inner/__init__.py").touch()
    (tmp_path / "shimmed/inner/work.py").write_text("import psutil\ndef use(): return psutil.pids")
    monkeypatch.syspath_prepend(tmp_path)
    work = importlib.import_module("shimmed.inner.work")
    try:
        assert [*find_certain_imports(work.use, {"psutil"})] == needed
    finally:
        for name in ("shimmed", "shimmed.inner", "shimmed.inner.work"):
            del sys.modules[name]


@pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports need Python 3.15")
def test_a_lazy_import_is_not_certain(tmp_path, monkeypatch):
    (tmp_path / "lazy_helper.py").write_text("lazy import psutil\nimport pytest")
    monkeypatch.syspath_prepend(tmp_path)

    def use():
        import lazy_helper

        return lazy_helper

    found = find_certain_imports(use, {"psutil", "pytest"})
    assert [module for module, _ in found] == ["pytest"]
