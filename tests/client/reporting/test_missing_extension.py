"""A script's first long job reports a missing C extension."""

import threading
from types import SimpleNamespace

import pytest
from waiting import eventually

from map_reduce import ServerInterface
from map_reduce.client.jobs import monitor
from map_reduce.client.reporting import missing_extension
from map_reduce.errors import JobTimeoutError


@pytest.mark.long
@pytest.mark.parametrize(
    ("extension", "setting", "long_s", "notices"),
    [(None, "", 0, 1), (None, "", 3600, 0), (None, "0", 0, 0), ("built", "", 0, 0)],
    ids=["missing", "short jobs", "disabled", "installed"],
)
def test_only_the_first_long_job_reports_a_missing_extension(
    extension, setting, long_s, notices, monkeypatch, caplog, tmp_path
):
    monkeypatch.setattr(monitor, "native", SimpleNamespace(compiled=extension))
    monkeypatch.setattr(monitor, "LONG_JOB_S", long_s)
    monkeypatch.setattr(missing_extension, "_shown", threading.Lock())
    monkeypatch.setenv("MAP_REDUCE_COMPILED", setting)
    with ServerInterface("embedded", slots=1, progress=False) as server:
        for gate in (tmp_path / "first", tmp_path / "second"):
            handle = server.read([1]).map(lambda _, gate=gate: eventually(gate.exists)).start()
            with pytest.raises(JobTimeoutError):
                handle.result(0.01)
            gate.touch()
            handle.result()
    assert caplog.text.count("without the C extension") == notices
