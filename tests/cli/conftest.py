"""Runs ``map-reduce run`` in this process, with one node for all tests of a module."""

from __future__ import annotations

import contextlib
import shlex

import pytest
from one_folder import module_folder, working_folder  # noqa: F401  # fixtures

from map_reduce import ServerInterface
from map_reduce.cli import main
from map_reduce.cli import run as run_command


@pytest.fixture(scope="module")
def shared_server():
    with ServerInterface("embedded", quiet=True) as server:
        yield server


@pytest.fixture
def shell(shared_server, monkeypatch, capsys):
    """Return a function that calls ``map-reduce run`` and checks its exit status.

    The function returns stdout on success, and stderr on failure. Its ``messages`` attribute holds
    the last run's stderr.
    """
    monkeypatch.setattr(
        run_command, "ServerInterface", lambda *_, **__: contextlib.nullcontext(shared_server)
    )

    def run(arguments, status=0):
        capsys.readouterr()
        ended = main(["run", *shlex.split(arguments)])
        output = capsys.readouterr()
        assert ended == status, output.err
        run.messages = output.err
        return output.err if status else output.out

    return run
