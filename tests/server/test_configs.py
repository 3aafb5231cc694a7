"""Settings: defaults, environment, bounds."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from map_reduce.errors import ConfigError
from map_reduce.server import configs
from map_reduce.server.components import choose_retention
from map_reduce.server.configs import ClusterConfig, NodeConfig


def test_public_settings_have_documented_defaults():
    assert configs.REQUEST_TIMEOUT == 0.5
    assert configs.MAX_TASK_TIMEOUT == 300
    assert configs.ITEMS_PER_CHUNK == 16
    assert configs.DHT_REPLICATION_SIZE == 5
    cluster = ClusterConfig()
    assert cluster.request_timeout_s == configs.REQUEST_TIMEOUT
    assert cluster.task_timeout_s_max == configs.MAX_TASK_TIMEOUT
    assert cluster.items_per_chunk == configs.ITEMS_PER_CHUNK
    assert cluster.replicas == configs.DHT_REPLICATION_SIZE


def test_default_result_ttl_is_distinguishable_from_same_explicit_value():
    default = dataclasses.replace(NodeConfig.from_environment({}), slots=1)
    explicit = NodeConfig.from_environment({"MR_RESULT_TTL": "3600"})
    assert default.result_ttl_s == explicit.result_ttl_s == 3600.0
    assert choose_retention(default).is_default
    assert not choose_retention(explicit).is_default
    assert not choose_retention(NodeConfig(result_ttl_s=3600.0)).is_default


@pytest.mark.parametrize("config", [ClusterConfig, NodeConfig])
def test_default_settings_have_plain_types_that_serializers_accept(config):
    types = {type(value) for value in dataclasses.astuple(config())}
    assert types <= {int, float, str, type(None)}


def test_each_setting_has_its_environment_variable():
    environ = {
        "MR_REQUEST_TIMEOUT": "0.25",
        "MR_MAX_TASK_TIMEOUT": " 7 ",
        "MR_ITEMS_PER_CHUNK": "4",
        "MR_DHT_REPLICATION_SIZE": "3",
        "MR_SLOTS": "9",
        "MR_DATA_FOLDER": "/data",
        "MR_HOST": "127.0.0.2",
    }
    cluster = ClusterConfig.from_environment(environ)
    assert cluster == ClusterConfig(
        request_timeout_s=0.25, task_timeout_s_max=7.0, items_per_chunk=4, replicas=3
    )
    node = NodeConfig.from_environment(environ)
    assert (node.slots, node.data_folder, node.host) == (9, Path("/data"), "127.0.0.2")


def test_an_empty_environment_gives_the_defaults():
    assert ClusterConfig.from_environment({"MR_ITEMS_PER_CHUNK": ""}) == ClusterConfig()
    assert NodeConfig.from_environment({}) == NodeConfig()


@pytest.mark.parametrize(
    ("variable", "text", "says"),
    [
        ("MR_ITEMS_PER_CHUNK", "many", "not a whole number"),
        ("MR_ITEMS_PER_CHUNK", "2.5", "not a whole number"),
        ("MR_REQUEST_TIMEOUT", "soon", "not a number"),
        ("MR_REQUEST_TIMEOUT", "-1", "must be between"),
        ("MR_REQUEST_TIMEOUT", "nan", "must be between"),
        ("MR_DHT_REPLICATION_SIZE", "0", "must be between 1 and"),
        ("MR_MAX_TASK_TIMEOUT", "1e99", "and 604800, got"),
    ],
)
def test_invalid_value_error_names_environment_variable(variable, text, says):
    with pytest.raises(ConfigError, match=says) as caught:
        ClusterConfig.from_environment({variable: text})
    assert variable in str(caught.value)


def test_replica_count_requires_enough_successors():
    with pytest.raises(ConfigError, match="MR_SUCCESSORS"):
        ClusterConfig(replicas=5, successors=3)


def test_cluster_settings_include_every_config_field():
    assert set(ClusterConfig().settings()) == {
        field.name for field in dataclasses.fields(ClusterConfig)
    }


def test_differing_cluster_setting_is_named_with_its_variable():
    theirs = ClusterConfig().settings()
    assert ClusterConfig().differs_from(theirs, "there") == ""
    says = "backups is 0 here and 1 there; set MR_BACKUPS to the same value on all nodes"
    assert ClusterConfig(backups=0).differs_from(theirs, "there") == says


def test_cluster_config_is_immutable():
    with pytest.raises(dataclasses.FrozenInstanceError):
        ClusterConfig().replicas = 3  # type: ignore[misc]


@pytest.mark.parametrize(
    ("processors", "memory_mb", "slots"), [(8, 8192, 8), (64, 512, 4), (2, 100, 1)]
)
def test_default_worker_count_is_limited_by_memory(processors, memory_mb, slots, monkeypatch):
    monkeypatch.setattr(configs.machine, "processors", lambda: processors)
    monkeypatch.setattr(configs.machine, "memory_bytes", lambda: memory_mb << 20)
    assert NodeConfig().slots == slots


@pytest.mark.parametrize(
    ("memory_mb", "slots", "advice"), [(512, 4, ""), (512, 24, "MR_SLOTS=4"), (100, 1, "memory")]
)
def test_too_many_workers_for_available_memory_gives_hint(memory_mb, slots, advice, monkeypatch):
    monkeypatch.setattr(configs.machine, "memory_bytes", lambda: memory_mb << 20)
    message = configs.crowding(slots)
    assert advice in message
    assert bool(message) == bool(advice)
