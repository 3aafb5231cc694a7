"""Starts, supervises and replaces the GPU processes of a node's jobs (``workers/gpu/``).

A job has one supervisor for each GPU that it uses, or a single one on a node without GPUs. Only the
supervisor's thread touches its process. It starts a process when a worker wants a connection, and
ends it if a call times out, if the process breaks, or when the job has finished.

A GPU process reserves nothing, so jobs share a GPU and never wait for each other's turn.
"""

from __future__ import annotations

import itertools
import logging
import math
import socket
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from operator import itemgetter

from msgspec.structs import replace

from map_reduce.messages.work import Failed
from map_reduce.system.machine import processors, processors_per_worker
from map_reduce.system.processes import READABLE, WRITABLE, Wakeup, awake_s, new_poller
from map_reduce.workers.frames import (
    CLEAN_UP_S_MAX,
    REPORT_INTERVAL_S,
    Ended,
    GpuCallsStarted,
    GpuConnection,
    Report,
    Run,
    SetUpFailed,
)
from map_reduce.workers.gpu.protocol import Handshake, Loss, send_message
from map_reduce.workers.interface import Assignment, JobKey
from map_reduce.workers.pool.forkserver_client import IMPORT_WAIT_S
from map_reduce.workers.pool.handle import WorkerHandle
from map_reduce.workers.pool.spawner import WorkerSpawner

log = logging.getLogger(__name__)

START_TRIES = 3
"""Number of consecutive processes that can end while they are set up, before attempts fail."""

EXIT_WAIT_S = 1.0
"""Time in which a process that has closed a worker's connection is expected to exit."""

_DISCONNECTED = Loss(crash="was lost")

_SERIALS = itertools.count(1)


class GpuProcesses:
    """A pool's supervisors. Call all methods except :meth:`join` with the pool's lock held.

    Args:
        idle_s_max: the time without calls after which a process is ended. Its job may have finished
            without this node being told.
    """

    def __init__(self, spawner: WorkerSpawner, gpus: Sequence[str], idle_s_max: float) -> None:
        self._spawner = spawner
        self._gpus = gpus[: spawner.launch.limits.slots] or [""]
        self._idle_s_max = idle_s_max
        self._supervisors: dict[tuple[JobKey, str], _Supervisor] = {}
        self._ending: list[_Supervisor] = []

    def start(self, task: Assignment) -> None:
        """Start the processes of an attempt's job, unless that has been done."""
        for gpu in self._gpus:
            # A node without a GPU can be running only the job's other stages.
            if gpu or not task.order.rules.needs_gpu_node:
                self._get_supervisor(task, gpu)

    def connect(self, task: Assignment, worker_number: int, lost: int) -> socket.socket:
        """Return a worker's end of a new connection. See ``ConnectToGpu``."""
        supervisors = [self._get_supervisor(task, gpu) for gpu in self._gpus]
        # A worker keeps its GPU, whose supervisor knows why the previous connection was lost.
        numbers = supervisors[0].worker_numbers
        index = numbers.setdefault(worker_number, len(numbers)) % len(supervisors)
        own_end, worker_end = socket.socketpair()
        supervisors[index].add_connection(task, own_end, lost)
        return worker_end

    def _get_supervisor(self, task: Assignment, gpu: str) -> _Supervisor:
        if (task.job, gpu) not in self._supervisors:
            self._ending = [one for one in self._ending if one.thread.is_alive()]
            earlier = [one.thread for one in self._ending if one.gpu == gpu]
            supervisor = _Supervisor(self._spawner, task, gpu, self._idle_s_max, earlier)
            self._supervisors[task.job, gpu] = supervisor
        return self._supervisors[task.job, gpu]

    def end_jobs(self, job_id: str | None = None) -> None:
        """End the processes of a finished job, or of all jobs, in the background."""
        for key in [key for key in self._supervisors if job_id in (None, key[0].job_id)]:
            self._ending.append(self._supervisors.pop(key))
            self._ending[-1].stop()

    def join(self) -> None:
        """Wait until the processes of all finished jobs have exited."""
        for supervisor in self._ending:
            supervisor.thread.join()

    def disown(self) -> None:
        """Close the inherited connections to the processes. Call in a forked child of the node."""
        for supervisor in (*self._supervisors.values(), *self._ending):
            if supervisor.worker is not None:
                supervisor.worker.disown()


class _Supervisor:
    """Runs one job's GPU process on one GPU, and its replacements.

    Args:
        task: an attempt of the job, which has its functions and rules.
        gpu: the GPU's name, or "" for the CPU.
        earlier: the threads of finished jobs, whose processes must first free the GPU's memory.
    """

    def __init__(
        self,
        spawner: WorkerSpawner,
        task: Assignment,
        gpu: str,
        idle_s_max: float,
        earlier: Sequence[threading.Thread],
    ) -> None:
        self.gpu = gpu
        self.worker: WorkerHandle | None = None
        self.worker_numbers: dict[int, int] = {}
        self._spawner = spawner
        self._task = task
        self._idle_s_max = idle_s_max
        self._connections: deque[tuple[socket.socket, int]] = deque()
        self._losses: dict[int, Loss] = {}
        self._failed_starts = 0
        self._has_started_calls = False
        self._is_stopped = False
        # The lock keeps the thread from closing the wake-up pipe while stop() writes to it.
        self._stopping = threading.Lock()
        self._wakeup = Wakeup()
        self.thread = threading.Thread(
            target=self._run, args=(earlier,), name="map-reduce-gpu", daemon=True
        )
        self.thread.start()

    def add_connection(self, task: Assignment, connection: socket.socket, lost: int) -> None:
        self._task = task
        self._connections.append((connection, lost))
        self._wakeup.wake()

    def stop(self) -> None:
        with self._stopping:
            self._is_stopped = True
            self._wakeup.wake()

    def _run(self, earlier: Sequence[threading.Thread]) -> None:
        for thread in earlier:
            thread.join()
        while not self._is_stopped:
            serial = next(_SERIALS)
            self._losses[serial] = self._run_process(serial)
            while not self._is_stopped and not self._reject_failed_connections():
                self._wait(None, self._idle_s_max)
        for connection, _ in self._connections:
            connection.close()
        with self._stopping:
            self._wakeup.close()

    def _reject_failed_connections(self) -> bool:
        """Answer the workers whose process could not be set up. Return whether others wait."""
        while self._connections and self._losses.get(self._connections[0][1], Loss()).failure:
            self._pass_on_connection(None, 0)
        return bool(self._connections)

    def _run_process(self, serial: int) -> Loss:
        """Run a process until it ends, and return what its callers need to know about that."""
        self._has_started_calls = False
        job = self._task.job
        loss = Loss()
        try:
            # Packages read their thread limits at import time, so the CPU gets no preloaded ones.
            worker = WorkerHandle(self._spawner, job.imports if self.gpu else None)
        except OSError as error:
            return self._count_failed_start(serial, f"could not be started: {error}")
        worker.job = job
        self.worker = worker
        try:
            loss = self._supervise(worker, serial)
            is_set_up = self._has_started_calls and not worker.set_ups
            if worker.needs_clean_up and not loss.timeout_s:
                worker.start_clean_up()
                deadline_s = awake_s() + CLEAN_UP_S_MAX
                while not worker.closed and awake_s() < deadline_s:
                    self._wait(worker, deadline_s - awake_s())
        except Exception as error:  # noqa: BLE001  the callers would wait for this thread forever
            is_set_up = False
            loss = Loss(crash=f"could not be supervised: {error!r}")
        finally:
            self.worker = None
            cause_of_exit = worker.end()
        if loss is _DISCONNECTED:
            loss = Loss(crash=f"was lost: {cause_of_exit}")
            log.info("the GPU process %d %s", worker.pid, loss.crash)
        if is_set_up or not (loss.crash or loss.timeout_s):
            self._failed_starts = 0
            return loss
        return self._count_failed_start(serial, loss.crash or "did not load the functions in time")

    def _count_failed_start(self, serial: int, reason: str) -> Loss:
        self._failed_starts += 1
        if self._failed_starts < START_TRIES:
            return Loss()
        self._failed_starts = 0
        text = f"{START_TRIES} GPU processes failed during their set-up. The last one {reason}"
        loss = Loss(failure=SetUpFailed(text, is_local=True))
        # These workers have never been connected, so they would otherwise wait forever.
        for _ in range(len(self._connections)):
            self._connections.append((self._connections.popleft()[0], serial))
        return loss

    def _supervise(self, worker: WorkerHandle, serial: int) -> Loss:
        self._send_run(worker, serial)
        timeout_s = self._task.order.rules.timeout_s
        called_s = awake_s()
        alive_s = called_s + IMPORT_WAIT_S
        lost_s = math.inf
        calls = 0
        while not self._is_stopped and awake_s() < called_s + self._idle_s_max:
            worker.expect_clean_up()
            while worker.inbox:
                message = worker.inbox.popleft()
                if isinstance(message, SetUpFailed):
                    return Loss(failure=message)
                if isinstance(message, Ended):
                    assert isinstance(message.outcome, Failed)
                    return Loss(crash=f"failed: {message.outcome.failure.message}")
                if isinstance(message, GpuCallsStarted):
                    self._has_started_calls = True
                    alive_s = awake_s()
                elif isinstance(message, Report) and message.records != calls:
                    calls = message.records
                    called_s = alive_s = awake_s()
                elif isinstance(message, Report) and message.is_alive:
                    alive_s = awake_s()
            if worker.closed:
                return _DISCONNECTED
            # A connection that is reported as lost must wait for this process's end.
            while self._connections and self._connections[0][1] != serial:
                self._pass_on_connection(worker, serial)
            deadline_s = max(alive_s, worker.set_up_ended_s) + timeout_s + 2 * REPORT_INTERVAL_S
            if worker.set_ups:
                deadline_s, set_up = min(worker.set_ups.values(), key=itemgetter(0))
            if self._connections and self._connections[0][1] == serial:
                lost_s = min(lost_s, awake_s() + EXIT_WAIT_S)
            if awake_s() >= lost_s:
                return _DISCONNECTED
            if awake_s() >= deadline_s:
                if worker.set_ups:
                    return Loss(failure=SetUpFailed(set_up.describe_timeout()))
                return Loss(timeout_s=timeout_s)
            self._wait(worker, min(deadline_s, lost_s) - awake_s())
        return Loss()

    def _send_run(self, worker: WorkerHandle, serial: int) -> None:
        task = self._task
        order = replace(task.order, careful=False, search=None)
        folder = worker.folder_for(task, f"gpu-{serial}")
        worker.forward_remaining_output = partial(
            worker.output.forward_log_records, order, task.wrote
        )
        slots = self._spawner.launch.limits.slots
        threads = processors_per_worker(slots) if self.gpu else processors()
        gpus = (self.gpu,) if self.gpu else ()
        worker.send(Run(0, order, task.local, folder, threads, gpus, 0, is_gpu_process=True))

    def _pass_on_connection(self, worker: WorkerHandle | None, serial: int) -> None:
        connection, lost = self._connections.popleft()
        loss = self._losses.get(lost, Loss())
        # The worker that has requested the connection may have exited.
        with connection, suppress(ConnectionError):
            send_message(connection, Handshake(serial, bool(self.gpu), loss))
            if worker is not None and loss.failure is None:
                worker.send(GpuConnection(), connection)

    def _wait(self, worker: WorkerHandle | None, timeout_s: float) -> None:
        poller = new_poller()
        poller.register(self._wakeup, READABLE)
        if worker is not None:
            poller.register(worker.socket, READABLE | (WRITABLE if worker.is_sending else 0))
        poller.poll(1000 * min(max(timeout_s, 0.0), self._idle_s_max))
        self._wakeup.clear()
        if worker is not None:
            worker.pump()
