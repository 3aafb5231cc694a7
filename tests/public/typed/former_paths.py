"""The import paths of earlier releases have the same types as the current ones."""

from map_reduce import ServerInterface
from map_reduce.client.cluster.findings import Finding
from map_reduce.client.cluster.health import ClusterHealth
from map_reduce.client.cluster.jobs import JobInfo
from map_reduce.client.explain import JobReport
from map_reduce.client.history import JobRecord, LogLine
from map_reduce.client.inputs import Dataset
from map_reduce.client.items.executor import ClusterExecutor
from map_reduce.client.items.pool import ServerPool
from map_reduce.client.pipeline.estimate import Estimate, StepEstimate
from map_reduce.client.progress import JobProgress, StageInfo
from map_reduce.client.results.bad_records import BadRecords
from map_reduce.engines import Returned
from map_reduce.util.arguments import StoreOnce

UNMOVED = (
    BadRecords,
    ClusterHealth,
    Dataset,
    Estimate,
    Finding,
    JobInfo,
    JobProgress,
    JobRecord,
    JobReport,
    LogLine,
    Returned,
    StageInfo,
    StepEstimate,
    StoreOnce,
)


def open_executor(server: ServerInterface) -> ClusterExecutor:
    return server.executor()


def open_pool(server: ServerInterface) -> ServerPool:
    return server.pool()


# A type checker would accept these two functions if the old import paths resolved to Any.
def pool_as_executor(server: ServerInterface) -> ClusterExecutor:
    return server.pool()  # wrong


def executor_as_pool(server: ServerInterface) -> ServerPool:
    return server.executor()  # wrong
