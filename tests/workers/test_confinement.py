"""The resource limits that a worker requests from a fake operating system."""

import errno
from unittest import mock

from map_reduce.workers import confinement
from map_reduce.workers.confinement import Limits, confine, describe_file_limits


def test_limits_are_applied_after_error_reporting_is_imported(monkeypatch):
    monkeypatch.setattr(confinement, "processes", system := mock.Mock())
    monkeypatch.setattr(confinement, "import_module", system.load)
    confine(Limits(open_files_max=50, file_mb_max=3, memory_mb_max=7))
    assert system.mock_calls == [
        mock.call.load("map_reduce.util.secret_values"),
        mock.call.limit_resources(3 << 20, 50),
    ]


def test_zero_open_files_limit_raises_the_inherited_limit(monkeypatch):
    monkeypatch.setattr(confinement, "processes", system := mock.Mock())
    confine(Limits(open_files_max=0))
    assert system.mock_calls == [
        mock.call.raise_open_files_limit(4096),
        mock.call.limit_resources(64 << 30, 0),
    ]


def test_only_active_limits_are_described(monkeypatch):
    monkeypatch.setattr(confinement, "IS_WINDOWS", False)
    descriptions = describe_file_limits(Limits(50, 3))
    assert "up to 3 MiB" in descriptions[errno.EFBIG]
    assert "up to 50 files" in descriptions[errno.EMFILE]
    assert [*describe_file_limits(Limits(0, 3))] == [errno.EFBIG]
    monkeypatch.setattr(confinement, "IS_WINDOWS", True)
    assert describe_file_limits(Limits(50, 3)) == {}
