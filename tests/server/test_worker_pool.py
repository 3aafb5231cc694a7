"""The settings of a node reach its workers."""

from __future__ import annotations

import contextlib

import pytest

from map_reduce import ServerInterface
from map_reduce.errors import ConfigError
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.worker_pool import NICENESS, open_pool, start_workers_early
from map_reduce.workers.confinement import Limits


def test_every_worker_setting_is_passed_to_workers() -> None:
    config = NodeConfig(
        slots=2,
        worker_open_files_max=100,
        worker_file_mb_max=7,
        worker_memory_mb_max=300,
        worker_variables="A, B C",
    )
    # If you add a limit, cover it in this test.
    assert len(Limits._fields) == 4
    with contextlib.closing(
        start_workers_early("127.0.0.1:1", ClusterConfig(hash_seed=5), config)
    ) as begun:
        launch = begun.spawner.launch
        with contextlib.closing(open_pool(begun, config).pool) as pool:
            assert pool.slots == 2
    assert launch.limits == Limits(100, 7, 300, 2)
    assert launch.variables == {"A", "B", "C"}
    assert (launch.hash_seed, launch.user, launch.niceness) == (5, None, NICENESS)


def test_embedded_node_startup_error_is_raised_unchanged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise ConfigError("no node today")

    monkeypatch.setattr("map_reduce.server.node.Node", refuse)
    with (
        ServerInterface("embedded", quiet=True, slots=1) as server,
        pytest.raises(ConfigError, match="no node today"),
    ):
        server.read([1]).collect()
    monkeypatch.setattr("map_reduce.server.script_node.open_lending", refuse)
    with pytest.raises(ConfigError, match="no node today"):
        ServerInterface("embedded", quiet=True)


@pytest.mark.parametrize(("configured", "given"), [(None, 0), (100, 100)])
def test_embedded_workers_inherit_scripts_open_file_limit_by_default(
    configured: int | None, given: int
) -> None:
    config = NodeConfig() if configured is None else NodeConfig(worker_open_files_max=configured)
    begun = start_workers_early("embedded:1", ClusterConfig(), config, alone=True)
    with contextlib.closing(begun):
        assert begun.spawner.launch.limits.open_files_max == given
        assert begun.spawner.launch.niceness == 0
