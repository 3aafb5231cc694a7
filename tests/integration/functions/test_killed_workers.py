"""A call's worker is killed repeatedly, while another long-running call holds some memory."""

import os
import signal
from functools import partial

import pytest
from waiting import eventually, hang

from map_reduce import Options, ServerInterface
from map_reduce.workers.pool import kills, memory_pressure

pytestmark = [pytest.mark.long, pytest.mark.posix]


def block_or_die(folder, number):
    if number == 0:
        (folder / "started").touch()
        hang()
    eventually((folder / "started").exists)
    with (folder / "kills").open("a") as file:
        file.write("x")
    os.kill(os.getpid(), signal.SIGKILL)


def test_loop_warns_and_skips_killed_call_before_long_call_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(memory_pressure, "HOLD_S_MIN", 0.01)
    monkeypatch.setattr(kills, "is_crowded", lambda *_: True)
    function = partial(block_or_die, tmp_path)
    options = Options(on_bad_record="skip:1")
    with ServerInterface("embedded", slots=2, quiet=True) as server:
        results = server.map(function, range(2), default="lost", ordered=False, options=options)
        with pytest.warns(UserWarning, match="workers_per_node"):
            assert next(results) == "lost"
    assert (tmp_path / "kills").read_text() == "xxxx"
