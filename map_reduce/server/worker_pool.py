"""Starts a node's worker processes according to its settings.

This module imports only what is needed to start the first worker, so that a script with an embedded
node can do its other imports while that process is starting.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.shipping.installed_imports import list_preloadable_packages
from map_reduce.system import reject_on_windows
from map_reduce.system.machine import find_gpus
from map_reduce.util.data_folder import make_private
from map_reduce.util.scratch import ScratchFolder
from map_reduce.workers.confinement import DEFAULT_LIMITS, Limits
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool.spawner import WorkerSpawner
from map_reduce.workers.preload_setting import read_named_modules
from map_reduce.workers.user import WorkerUser

if TYPE_CHECKING:
    from map_reduce.messages import FileStamp, FileVisibility
    from map_reduce.workers.interface import NodePool
    from map_reduce.workers.interpreter import PrestartedInterpreter

NICENESS = 5
"""Niceness of worker processes, so that their node can still respond to its neighbours in time."""


class StartingWorkers(NamedTuple):
    """A node's temporary folder and worker spawner, which exist before its worker pool."""

    scratch: ScratchFolder
    spawner: WorkerSpawner

    def close(self) -> None:
        self.spawner.close()
        self.scratch.close()


class RemoteWorkers(NamedTuple):
    """The interface to workers on an external cluster.

    Map outputs stay on these workers, and reduce tasks read them there.

    Attributes:
        slots: returns the number of workers.
        sees: returns whether the workers see the same files as a client.
        follow: registers a callback, which receives the number of attempts that the workers should
            run concurrently. It is called immediately, and after each change.
        has: returns whether the named part of a stage's output is stored on the workers.
    """

    slots: Callable[[], int]
    sees: Callable[[Sequence[FileStamp]], FileVisibility]
    follow: Callable[[Callable[[int], None]], None]
    has: Callable[[str], bool] = lambda name: False


class NodeWorkers(NamedTuple):
    """A node's workers, and the temporary folder that they share with the node."""

    scratch: ScratchFolder
    pool: NodePool
    remote: RemoteWorkers | None = None
    spawner: WorkerSpawner | None = None

    def close(self) -> None:
        self.pool.close()
        self.scratch.close()


def start_workers_early(
    node: str,
    cluster: ClusterConfig,
    config: NodeConfig,
    alone: bool = False,
    prestarted: PrestartedInterpreter | None = None,
    own_variables: tuple[tuple[str, str], ...] = (),
) -> StartingWorkers:
    """Start the fork server for the node at address ``node``, or use a ``prestarted`` interpreter.

    Args:
        alone: whether the node has no neighbours that wait for its responses. If so, its workers
            inherit this process's priority and its limit on open files.
        own_variables: environment variables that are set only in the workers.

    Raises:
        ConfigError: the workers' user does not exist, or this process cannot switch to it, or
            the modules in ``MAP_REDUCE_PRELOAD`` cannot be preloaded.
    """
    named = read_named_modules()
    scratch = ScratchFolder()
    try:
        # Workers that run as another user must not inherit the script's environment.
        in_script = alone and not config.worker_user
        settings = _launch_settings(node, cluster, config, scratch, alone, own_variables)
        spawner = WorkerSpawner(settings, in_script=in_script)
    except BaseException:
        scratch.close()
        raise
    starting = StartingWorkers(scratch, spawner)
    try:
        spawner.prepare(prestarted)
        spawner.preload_named(named)
    except BaseException:
        starting.close()
        raise
    if in_script:
        spawner.preload(list_preloadable_packages())
    return starting


def open_pool(
    starting: StartingWorkers, config: NodeConfig, *, sees_jobs_end: bool = True
) -> NodeWorkers:
    """Create the worker pool, which takes ownership of the spawner.

    Without ``sees_jobs_end``, the pool is not notified when jobs finish, so it does not keep idle
    processes for a job for longer than usual.
    """
    # Import the pool here, so that the first worker can start before these modules are loaded.
    from map_reduce.workers.pool import idle
    from map_reduce.workers.pool.pool import ProcessWorkerPool

    pool = ProcessWorkerPool(
        config.slots,
        starting.spawner,
        tasks_per_worker_max=config.tasks_per_worker_max,
        gpus=find_gpus(config.gpus),
        holding_idle_s_max=idle.HOLDING_IDLE_S_MAX if sees_jobs_end else idle.IDLE_S_MAX,
        extra_slots=bool(config.extra_slots),
    )
    return NodeWorkers(starting.scratch, pool, spawner=starting.spawner)


def _launch_settings(
    node: str,
    cluster: ClusterConfig,
    config: NodeConfig,
    scratch: ScratchFolder,
    alone: bool,
    own_variables: tuple[tuple[str, str], ...],
) -> LaunchSettings:
    workers = scratch.path
    user = WorkerUser.named(config.worker_user)
    if user is not None:
        workers = scratch.folder("workers")
        if config.data_folder is not None:
            # The data folder may not exist yet.
            make_private(config.data_folder)
        # The workers need read access to the files in these folders.
        readable = (scratch.folder("fetched"), config.data_folder or scratch.folder("blocks"))
        scratch.on_restore = partial(user.share, (scratch.path, workers), readable)
        scratch.on_restore()
    if config.worker_file_mb_max != DEFAULT_LIMITS.file_mb_max:
        reject_on_windows("worker_file_mb_max (MR_WORKER_FILE_MB_MAX)")
    if config.worker_open_files_max != DEFAULT_LIMITS.open_files_max:
        reject_on_windows("worker_open_files_max (MR_WORKER_OPEN_FILES_MAX)")
    open_files_max = config.worker_open_files_max
    if alone and open_files_max == DEFAULT_LIMITS.open_files_max:
        open_files_max = 0
    return LaunchSettings(
        node,
        cluster.hash_seed,
        workers,
        niceness=0 if alone else NICENESS,
        own_variables=own_variables,
        limits=Limits(
            open_files_max,
            config.worker_file_mb_max,
            config.worker_memory_mb_max,
            config.slots,
        ),
        variables=frozenset(config.worker_variables.replace(",", " ").split()),
        user=user,
        restore_scratch=scratch.restore,
    )
