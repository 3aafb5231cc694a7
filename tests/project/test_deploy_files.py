"""The Kubernetes and systemd files use valid and mutually consistent node settings."""

from __future__ import annotations

import dataclasses
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml

from map_reduce.cli.parser import build_parser
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.serve import shutdown_timeout_s

FOLDER = Path(__file__).parents[2] / "deploy"
OTHER_VARIABLES = {"POD_NAME", "MR_LOG_FORMAT", "MR_LOG_LEVEL"}
SETTINGS = {
    setting.metadata["variable"]
    for config in (ClusterConfig, NodeConfig)
    for setting in dataclasses.fields(config)
}


@pytest.fixture(scope="module")
def nodes() -> dict[str, Any]:
    documents = yaml.safe_load_all((FOLDER / "kubernetes.yaml").read_text())
    return next(document["spec"] for document in documents if document["kind"] == "StatefulSet")


def test_manifest_uses_valid_settings_and_join_addresses(nodes: dict[str, Any]) -> None:
    (container,) = nodes["template"]["spec"]["containers"]
    environment = {entry["name"]: entry.get("value", "") for entry in container["env"]}
    assert environment.keys() - OTHER_VARIABLES <= SETTINGS

    ClusterConfig.from_environment(environment)
    config = NodeConfig.from_environment(environment)
    pods = [f"map-reduce-{number}" for number in range(nodes["replicas"])]
    hosts = {config.host.replace("$(POD_NAME)", pod) for pod in pods}
    joined = {text.removeprefix("--join=") for text in container["args"] if "--join=" in text}
    assert len(joined) >= 3
    assert joined <= {f"{host}:9000" for host in hosts}


def test_total_worker_memory_stays_below_container_limit(nodes: dict[str, Any]) -> None:
    (container,) = nodes["template"]["spec"]["containers"]
    environment = {entry["name"]: entry.get("value", "") for entry in container["env"]}
    limits = container["resources"]["limits"]
    memory_mb = int(limits["memory"].removesuffix("Gi")) * 1024
    workers = int(limits["cpu"])
    assert workers * NodeConfig.from_environment(environment).worker_memory_mb_max < memory_mb


def test_supervisor_grace_period_exceeds_node_shutdown_time(nodes: dict[str, Any]) -> None:
    root = FOLDER.parent
    given_s = [nodes["template"]["spec"]["terminationGracePeriodSeconds"]]
    for file, setting in (
        ("deploy/map-reduce.service", r"TimeoutStopSec=(\d+)"),
        ("compose.yaml", r"stop_grace_period: (\d+)s"),
        ("scripts/lib/containers.sh", r"\nSTOP_S_MAX=(\d+)"),
    ):
        matches = re.findall(setting, (root / file).read_text())
        assert matches, file
        given_s += map(int, matches)
    assert min(given_s) >= shutdown_timeout_s(NodeConfig()) + 3


def test_locally_loaded_image_is_used_without_pulling(nodes: dict[str, Any]) -> None:
    """By default, Kubernetes always pulls an untagged image from a registry."""
    (container,) = nodes["template"]["spec"]["containers"]
    assert ":" in container["image"] or container["imagePullPolicy"] == "IfNotPresent"


def test_systemd_unit_matches_its_installation_steps() -> None:
    steps, unit = (FOLDER / "map-reduce.service").read_text().split("[Unit]")
    variables = dict(re.findall(r"\b(MR_\w+)=(\S+)", steps + unit))
    assert variables.keys() - OTHER_VARIABLES <= SETTINGS
    config = NodeConfig.from_environment(variables)
    assert f"-m 700 {config.certs_folder}\n" in steps
    assert f"--home-dir {config.data_folder} " in steps

    lines = dict(re.findall(r"^(\w+)=(.+)$", unit, re.MULTILINE))
    assert lines["EnvironmentFile"] in steps
    assert steps.count(f" {lines['User']}\n") == 1, "useradd makes this user"
    options = re.findall(r"NODE_OPTIONS=(.+)", steps)[0]
    _, *arguments = shlex.split(lines["ExecStart"].replace("$NODE_OPTIONS", options))
    node = build_parser().parse_args(arguments)
    assert node.found
    assert f"{config.host}:{config.port}" in node.join


def test_pods_are_spread_and_become_ready_independently(nodes: dict[str, Any]) -> None:
    pod = nodes["template"]["spec"]
    assert pod["containers"][0]["readinessProbe"]["httpGet"]["path"] == "/ready"
    (spread,) = pod["topologySpreadConstraints"]
    assert spread["labelSelector"] == nodes["selector"]
    assert spread["whenUnsatisfiable"] == "ScheduleAnyway", "a single host must be enough"
