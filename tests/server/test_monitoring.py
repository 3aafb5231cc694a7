"""A node's HTTP endpoints for health checks and Prometheus metrics."""

from __future__ import annotations

import http.client
import json
import re
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from map_reduce.errors import ConfigError, Unreachable
from map_reduce.messages import Counts, Failed, Failure, MapOutput, OutputPart, ReduceOutput
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.runner.work_totals import WorkCounter
from map_reduce.server import monitoring
from map_reduce.server.configs import NodeConfig, parse_metrics_address
from map_reduce.server.monitoring import MonitoringServer
from map_reduce.server.snapshot import Vitals
from map_reduce.session import local_cluster
from map_reduce.session.local_cluster import LocalCluster

ROOT = Path(__file__).resolve().parents[2]
METRIC = r"\b(?:map_reduce|process)_[a-z_]+"


def work() -> WorkCounter:
    done = WorkCounter()
    counts = Counts(bytes_in=100, spilled_bytes=7, user_s=0.5)
    done.attempt_ended("map", MapOutput("secret name", (1,), counts))
    done.attempt_ended("map", Failed(Failure("MapError", "a user's text"), retry=True))
    reduced = msgspec.structs.replace(counts, bytes_in=60)
    done.attempt_ended("reduce", ReduceOutput(OutputPart(1, b"", None), reduced))
    done.job_ended("done")
    return done


FINE = Vitals(
    problems=(),
    nodes=3,
    nodes_wanted=3,
    slots=4,
    slots_busy=2,
    worker_memory_bytes=1000,
    blocks=5,
    block_bytes=5000,
    blocks_short=1,
    repair_bytes=60,
    records=9,
    disk_free_bytes=1 << 40,
    certificates_end_at_s=2e9,
    jobs={"map": 1},
    done=work().totals(),
)


class Reply(NamedTuple):
    status: int
    kind: str
    text: str


def ask(at: Address, path: str, method: str = "GET", accept: str = "") -> Reply:
    connection = http.client.HTTPConnection(at.host, at.port, timeout=30)
    try:
        connection.request(method, path, headers={"Accept": accept})
        reply = connection.getresponse()
        return Reply(reply.status, reply.headers["Content-Type"], reply.read().decode())
    finally:
        connection.close()


@pytest.fixture
def server() -> Iterator[MonitoringServer]:
    made = MonitoringServer(Address("127.0.0.1", 0))
    yield made
    made.close()


def figures(text: str) -> dict[str, float]:
    """Parse metrics into a dict keyed by name and label values, with labels sorted by name."""
    return {
        " ".join(
            [sample.name, *(sample.labels[label] for label in sorted(sample.labels))]
        ): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_health_endpoint_lists_problem_codes(server: MonitoringServer) -> None:
    assert ask(server.address, "/health").status == 503, "there is no node yet"
    found = [FINE]
    server.watch(lambda: found[0])
    well = ask(server.address, "/health")
    assert (well.status, json.loads(well.text)) == (200, {"healthy": True, "problems": []})
    server.leave()
    server.watch(lambda: FINE._replace(problems=("disk", "nodes")))
    ill = ask(server.address, "/health")
    assert ill.status == 503
    assert json.loads(ill.text)["problems"] == [{"word": "disk"}, {"word": "nodes"}]
    assert ask(server.address, "/alive").status == 200
    assert ask(server.address, "/metrics").status == 200


@pytest.mark.parametrize(
    ("problem", "status"), [("nodes", 200), ("certificates", 200), ("ring", 503), ("records", 503)]
)
def test_readiness_ignores_cluster_wide_problems(
    server: MonitoringServer, problem: str, status: int
) -> None:
    assert ask(server.address, "/ready").status == 503, "there is no node yet"
    server.watch(lambda: FINE._replace(problems=(problem,)))
    assert ask(server.address, "/ready").status == status


@pytest.mark.long
def test_endpoints_return_503_while_node_is_frozen(
    server: MonitoringServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitoring, "REFRESH_S_MAX", 0.1)
    thaw = threading.Event()

    def look() -> Vitals:
        assert thaw.wait(60)
        return FINE

    server.watch(look)
    try:
        for path in ("/health", "/alive", "/metrics") * 2:
            assert ask(server.address, path).status == 503
        looking = [t for t in threading.enumerate() if t.name.startswith("map-reduce-vitals")]
        assert len(looking) == 1, "all who ask wait for one look"
    finally:
        thaw.set()
    monkeypatch.setattr(monitoring, "REFRESH_S_MAX", 30.0)
    assert ask(server.address, "/health").status == 200


def test_node_failing_self_check_is_unhealthy(server: MonitoringServer) -> None:
    def look() -> Vitals:
        raise Unreachable("127.0.0.1:1 does not answer")

    server.watch(look)
    assert ask(server.address, "/alive").status == 503
    assert json.loads(ask(server.address, "/health").text)["problems"] == [{"word": "ring"}]


def test_unknown_paths_and_methods_are_rejected(server: MonitoringServer) -> None:
    assert ask(server.address, "/").status == 404
    assert ask(server.address, "/health", "HEAD") == (503, "application/json", "")
    assert ask(server.address, "/health", "POST").status == 501


@pytest.mark.parametrize("accept", ["", "application/openmetrics-text; version=1.0.0"])
def test_prometheus_reads_the_published_metrics(server: MonitoringServer, accept: str) -> None:
    server.watch(lambda: FINE._replace(problems=("disk",)))
    reply = ask(server.address, "/metrics", accept=accept)
    assert reply.kind.startswith(accept.partition(";")[0] or "text/plain")
    told = figures(reply.text)
    assert told["map_reduce_problem disk"] == 1
    assert told["map_reduce_problem ring"] == 0
    assert told["map_reduce_slots_busy"] == 2
    assert told["map_reduce_attempts_total failed map"] == 1
    assert told["map_reduce_jobs map"] == 1
    assert told["map_reduce_jobs_ended_total done"] == 1
    assert told["map_reduce_read_bytes_total"] == 100
    assert told["map_reduce_shuffled_bytes_total"] == 60
    assert told["map_reduce_spilled_bytes_total"] == 14
    assert told["map_reduce_certificates_end_seconds"] == 2e9
    assert "secret" not in reply.text
    assert "user's text" not in reply.text


def test_health_endpoint_works_without_prometheus_client(
    server: MonitoringServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "map_reduce.server.metrics", None)
    server.watch(lambda: FINE)
    assert ask(server.address, "/health").status == 200
    missing = ask(server.address, "/metrics")
    assert missing.status == 501
    assert "prometheus-client" in missing.text


def test_grafana_dashboard_uses_only_existing_labels(server: MonitoringServer) -> None:
    server.watch(lambda: FINE)
    labels = {
        sample.name: {*sample.labels, "job", "instance"}  # Prometheus adds these two
        for family in text_string_to_metric_families(ask(server.address, "/metrics").text)
        for sample in family.samples
    }
    board = json.loads((ROOT / "deploy" / "grafana.json").read_text(encoding="utf-8"))
    for target in (target for panel in board["panels"] for target in panel["targets"]):
        query = target["expr"]
        there = set.intersection(*(labels[name] for name in re.findall(METRIC, query)))
        assert set(re.findall(r'(\w+) *[=!]=?~? *"', query)) <= there, query
        kept = re.findall(r"\bby \((.*?)\)", query)
        grouped = {label for labels_kept in kept for label in re.split(", *", labels_kept)}
        assert grouped <= there, query
        is_aggregated = re.match(r"(?:sum|min|max|avg)\b", query)
        told = set(re.findall(r"{{(\w+)}}", target.get("legendFormat", "")))
        assert told <= (grouped if is_aggregated else there), query


def test_dashboard_and_documentation_name_the_published_metrics(server: MonitoringServer) -> None:
    server.watch(lambda: FINE)
    there = {name.split()[0] for name in figures(ask(server.address, "/metrics").text)}
    board = json.loads((ROOT / "deploy" / "grafana.json").read_text(encoding="utf-8"))
    queries = [target["expr"] for panel in board["panels"] for target in panel["targets"]]
    queries += [one["query"] for one in board["templating"]["list"]]
    name = re.compile(METRIC)
    assert set(name.findall(" ".join(queries))) <= there
    assert all(name.search(query) for query in queries if query != "prometheus")
    assert len({panel["id"] for panel in board["panels"]}) == len(board["panels"])
    alerts = (ROOT / "deploy" / "alerts.yaml").read_text(encoding="utf-8")
    assert set(name.findall(alerts)) == {"map_reduce_problem"}
    written = set(name.findall((ROOT / "docs/operating/metrics.md").read_text(encoding="utf-8")))
    assert written == {one for one in there if one.startswith("map_reduce")}


def test_metrics_port_without_host_defaults_to_loopback() -> None:
    assert parse_metrics_address("") is None
    assert parse_metrics_address("9100") == Address("127.0.0.1", 9100)
    assert parse_metrics_address("[::]:9100") == Address("::", 9100)


@pytest.mark.parametrize("text", [":9100", "host", "70000", "-1", "1.2.3.4"])
def test_invalid_metrics_address_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="MR_METRICS_ADDRESS"):
        NodeConfig(metrics_address=text)


def test_metrics_port_in_use_error_names_setting(server: MonitoringServer) -> None:
    with pytest.raises(ConfigError, match=f"MR_METRICS_ADDRESS.*{server.address.port}"):
        MonitoringServer(server.address)


def test_each_local_cluster_node_gets_own_metrics_port(monkeypatch: pytest.MonkeyPatch) -> None:
    def launch(**given: Any) -> Any:
        return SimpleNamespace(process=None, **given)

    monkeypatch.setattr(local_cluster, "NodeLaunch", launch)
    first = Address("127.0.0.1", 9100)
    cluster: Any = SimpleNamespace(_metrics=first, _slots=1, _output=None, _processes=[])
    cluster._gpus = [()] * 3
    launched: Any = LocalCluster._launch(cluster, 2, 0)
    assert launched.settings["MR_METRICS_ADDRESS"] == "127.0.0.1:9102"
