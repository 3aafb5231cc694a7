"""Exports a node's metrics in the Prometheus format, using the official client library.

Each node reports only its own metrics, so summing them gives the cluster's totals. A node counts
the blocks in its own arc of the ring, and the jobs that it is the master of.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from prometheus_client import CollectorRegistry, Metric, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from map_reduce._version import PYTHON, VERSION
from map_reduce.server.snapshot import Vitals

JOB_STATES = ("waiting", "map", "reduce", "done", "failed", "cancelled")
PHASES = ("map", "reduce", "whole")
PROBLEMS = ("ring", "records", "copies", "disk", "nodes", "certificates")


def render_metrics(vitals: Vitals, accept: str) -> tuple[bytes, str]:
    """Render the node's metrics, and return the response body and its content type.

    Args:
        accept: the value of the request's Accept header.
    """
    registry = CollectorRegistry()
    registry.register(_NodeCollector(vitals))
    ProcessCollector(registry=registry)
    encode, content_type = choose_encoder(accept)
    return encode(registry), content_type


class _NodeCollector(Collector):
    def __init__(self, vitals: Vitals) -> None:
        self._vitals = vitals

    def collect(self) -> Iterable[Metric]:
        vitals = self._vitals
        yield InfoMetricFamily(
            "map_reduce_node",
            "Versions that this node runs",
            {"version": VERSION, "python": PYTHON},
        )
        yield _build_labelled_metric(
            GaugeMetricFamily(
                "map_reduce_problem",
                "1 if the node has this problem, named as in map-reduce ping",
                labels=["word"],
            ),
            {(word,): word in vitals.problems for word in PROBLEMS},
        )
        yield from _iter_gauge_metrics(vitals)
        yield _build_labelled_metric(
            GaugeMetricFamily(
                "map_reduce_jobs", "Jobs whose master is on this node, by state", labels=["state"]
            ),
            {(state,): vitals.jobs.get(state, 0) for state in JOB_STATES},
        )
        yield from _counters(vitals)


def _iter_gauge_metrics(vitals: Vitals) -> Iterator[Metric]:
    values: dict[str, tuple[str, float]] = {
        "nodes": ("Nodes that this node sees, including itself", vitals.nodes),
        "nodes_expected": ("Nodes that the cluster should have", vitals.nodes_wanted),
        "slots": ("Worker processes that can run at once", vitals.slots),
        "slots_busy": ("Running attempts", vitals.slots_busy),
        "worker_memory_bytes": (
            "Memory of the running worker processes",
            vitals.worker_memory_bytes,
        ),
        "blocks": ("Blocks stored on this node", vitals.blocks),
        "block_bytes": ("Size of the blocks stored on this node", vitals.block_bytes),
        "blocks_short": ("Blocks owned by this node that have too few copies", vitals.blocks_short),
        "records": ("Records stored on this node", vitals.records),
        "disk_free_bytes": ("Free space on the fullest disk of this node", vitals.disk_free_bytes),
    }
    if vitals.certificates_end_at_s is not None:
        text = "When this node's certificates expire, in seconds since 1970"
        values["certificates_end_seconds"] = text, vitals.certificates_end_at_s
    for name, (text, value) in values.items():
        yield GaugeMetricFamily(f"map_reduce_{name}", text, value)


def _counters(vitals: Vitals) -> Iterator[Metric]:
    done = vitals.done
    yield _build_labelled_metric(
        CounterMetricFamily(
            "map_reduce_attempts",
            "Attempts that ended on this node",
            labels=["phase", "outcome"],
        ),
        {
            (phase, "failed" if failed else "done"): done.attempts.get((phase, failed), 0)
            for phase in PHASES
            for failed in (False, True)
        },
    )
    yield _build_labelled_metric(
        CounterMetricFamily(
            "map_reduce_jobs_ended", "Ended jobs whose master was on this node", labels=["state"]
        ),
        {(state,): done.jobs.get(state, 0) for state in ("done", "failed", "cancelled")},
    )
    values = {
        "read_bytes": ("Input bytes that this node mapped", done.read_bytes),
        "shuffled_bytes": ("Map output bytes that this node reduced", done.shuffled_bytes),
        "spilled_bytes": ("Bytes written to disk because memory was full", done.spilled_bytes),
        "worker_cpu_seconds": ("Processor time of tasks", done.cpu_s),
        "repair_bytes": ("Bytes sent to restore copies of blocks", vitals.repair_bytes),
    }
    for name, (text, value) in values.items():
        yield CounterMetricFamily(f"map_reduce_{name}", text, value)


def _build_labelled_metric(
    family: GaugeMetricFamily | CounterMetricFamily, values: Mapping[tuple[str, ...], float]
) -> Metric:
    for labels, value in values.items():
        family.add_metric(labels, value)
    return family
