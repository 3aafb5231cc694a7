"""``ServerInterface``: start jobs on a cluster, or on a node inside this process.

Until a node in this process has begun to start its workers, their start waits for every import. So
this module imports little by itself, and the rest where it is needed.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from map_reduce._version import PYTHON
from map_reduce.client.cluster.jobs import jobs_of, printable, short
from map_reduce.client.cluster.poller import JobSource
from map_reduce.client.handle import JobHandle
from map_reduce.client.interrupts import say
from map_reduce.errors import ClusterError, MapReduceError
from map_reduce.messages import ENDED
from map_reduce.session import embedded
from map_reduce.session.cluster import Access
from map_reduce.util.user_folders import ADDRESS_VARIABLE, may_know_a_cluster

TYPE_CHECKING = False  # as in ``util/environment.py``

if TYPE_CHECKING:
    from pathlib import Path
    from typing import Any, TextIO

    from map_reduce.client.cluster.jobs import JobInfo
    from map_reduce.client.dashboard.server import PageServer
    from map_reduce.client.explain import Explanation
    from map_reduce.client.history.records import JobRecord
    from map_reduce.client.inputs.kinds import Dataset
    from map_reduce.job import MapFunction, Options, ReduceFunction
    from map_reduce.server.discovery import Found


DATASET_TTL_S = 86_400.0

EMBEDDED = "embedded"
"""Used instead of an address: a node in this process, even if a cluster is known."""


class ServerInterface:
    """Starts jobs: on a cluster, or on a node inside this process.

    It uses the cluster at ``address``, or else the one in the variable ``MAP_REDUCE_ADDRESS``, or
    else the one in this user's cluster file, which ``map-reduce cluster``, ``map-reduce use`` and
    ``scripts/batch_run`` write. If there is none, it starts a node in this process. One line on
    standard error says which it uses.

    Several jobs can run at the same time, also from threads. :meth:`close`, or the end of a
    ``with`` block, ends an embedded node and its jobs; jobs on a cluster go on.

    Args:
        address: ``HOST:PORT`` of any node of a cluster; or "embedded" for a node in this process,
            even if a cluster is known. Or a cluster of Dask, Ray or Spark: ``dask://HOST:8786``,
            ``ray://HOST:10001``, ``spark://HOST:7077``, an open client or session, an executor, or
            a :class:`map_reduce.engines.Engine`.
        certs: folder with a client's certificates, as ``map-reduce certs issue`` makes it; by
            default ``MR_CERTS_FOLDER``. Without certificates you can only use your own clusters on
            this machine.
        slots: number of worker processes of an embedded node; by default one for each processor.
        progress: whether to show a progress bar; None: on terminals only.
        quiet: do not say on standard error which cluster is used.
        prints: file for what functions print on an embedded node, each line labelled with its task.
            None: standard output and standard error, with labels only on terminals and in
            notebooks. On a cluster, use :meth:`JobHandle.logs`.

    Raises:
        NoNodeError: no node answers at the address.
        ConfigError: an address, a setting or a certificate is wrong; the message names it.
    """

    def __init__(
        self,
        address: Any = None,
        *,
        certs: str | Path | None = None,
        slots: int | None = None,
        progress: bool | None = None,
        quiet: bool = False,
        prints: TextIO | None = None,
    ) -> None:
        self._progress = progress
        self._lock = threading.Lock()
        self._last: JobHandle | None = None
        self._access, self.where = _open(address, certs, slots)
        if self._access.is_embedded:
            from map_reduce.client.history.logs import LivePrints  # a worker process is starting

            self._access.listen(LivePrints(prints).show)
        self._started: weakref.WeakSet[JobHandle] = weakref.WeakSet()
        self._page: PageServer | None = None
        self._at_exit = partial(_end, self._access, self._started)
        atexit.register(self._at_exit)
        # Any thread can run the garbage collector, even one of the node's own, so close in a new
        # one.
        self._finalizer = weakref.finalize(self, _close_in_a_thread, self._access, self._at_exit)
        self._finalizer.atexit = False
        if not quiet and sys.stderr is not None:
            print(f"map-reduce: {self.where}", file=sys.stderr)

    @property
    def is_embedded(self) -> bool:
        """Whether this process runs a node of its own, which ends with it."""
        return self._access.is_embedded

    @property
    def runs_here(self) -> bool:
        """Whether tasks run on this machine, as this user, and so can open the same files."""
        return self._access.is_private

    def startup(
        self,
        data: Any,
        map: MapFunction,
        reduce: ReduceFunction,
        combine: ReduceFunction | None = None,
        *,
        name: str = "",
        options: Options | None = None,
        sort: bool = False,
        sort_values: bool | Callable[[Any], Any] = False,
        save_as: str = "",
    ) -> JobHandle:
        """Start a job, and return without waiting for its end.

        Args:
            data: the input. A list or any other iterable of items (``map(index, item)``); a mapping
                (``map(key, value)``); a path, a pattern such as ``"logs/*.gz"``, a list of
                ``pathlib.Path``, or :class:`map_reduce.Files` (``map(line_number, line)``, numbered
                from 0 in each file). Also another job's handle (``map(key, result)``), a
                :class:`.Dataset`, or a list of inputs that has one of these two in it. If that
                other job still runs, this call waits for it.
            map, reduce, combine, name, sort, sort_values, save_as: see :class:`map_reduce.Job`.
            options: settings of the job, as in ``Options(on_bad_record="skip:10")``; see
                :class:`map_reduce.Options`.

        Returns:
            The job's handle, which is always true.

        Raises:
            FunctionError: a function is not callable, or cannot be sent to the workers.
            InputError: the data cannot be read; the message names the file or item.
            ClusterError: the cluster does not answer, or did not begin the job within 60 s.
        """
        from map_reduce.client.handle import JobHandle
        from map_reduce.client.inputs.kinds import held, read_inputs
        from map_reduce.client.submission import submit
        from map_reduce.job import Job, Options

        began_s = time.monotonic()
        job = Job(map, reduce, combine, name, options or Options(), sort, sort_values, save_as)
        self._access.check_usable()
        with self._unless_interrupted("the job was not started"), contextlib.ExitStack() as undo:
            reads = held(data)
            for part in reads:
                undo.callback(part.let_go)
            sources = read_inputs(data, may_leave_out=job.options.skip is not None)
            slots, loads = self._access.capacity()
            submitted = submit(self._access, job, sources, slots, loads)
            undo.pop_all()
        handle = JobHandle(
            self._access,
            submitted,
            job.name,
            show_progress=self._progress,
            keeper=self,
            began_s=began_s,
            combines=combine is not None,
            reads=reads,
            job=job,
        )
        with self._lock:
            self._last = handle
            self._started.add(handle)
        return handle

    def dataset(self, data: Any, *, name: str = "", ttl_s: float = DATASET_TTL_S) -> Dataset:
        """Store an input in the cluster once, for many jobs.

        Jobs read it as they would read the data itself.

        Args:
            data: as for :meth:`startup`, but no job or dataset. Files are stored uncompressed.
            ttl_s: seconds until it is deleted, unless you release it earlier; a day by default.

        Raises:
            InputError: the data cannot be read; the message names the file or item.
            ClusterError: the cluster does not answer, or did not store it.
        """
        from map_reduce.client.handle import JobHandle
        from map_reduce.client.inputs.kinds import Dataset, no_map, no_reduce, read_input
        from map_reduce.client.submission import store
        from map_reduce.job import Job, Options

        job = Job(no_map, no_reduce, None, name or "dataset", Options(result_ttl_s=ttl_s))
        self._access.check_usable()
        with self._unless_interrupted("the dataset was not stored"):
            slots, loads = self._access.capacity()
            submitted, splits = store(self._access, job, read_input(data), slots, loads)
        handle = JobHandle(self._access, submitted, job.name, show_progress=False, keeper=self)
        return Dataset(handle, submitted.job_id, splits)

    def explain(
        self,
        data: Any,
        map: MapFunction,
        reduce: ReduceFunction,
        combine: ReduceFunction | None = None,
        *,
        sample: float = 0.01,
        options: Options | None = None,
        sort: bool = False,
        sort_values: bool | Callable[[Any], Any] = False,
    ) -> Explanation:
        """Estimate what a job would cost, from a sample of its input. ``print`` it.

        The functions run on the sample as a small job, whose results are deleted. After a job,
        :meth:`JobHandle.explain` shows the measured values.

        Args:
            data, map, reduce, combine, options, sort, sort_values: as for :meth:`startup`; ``data``
                cannot be an iterator.
            sample: the part of the input to read, from eight places: at least 64 KiB or 125 items
                each, at most 4 MiB or 25,000 items in all.

        Raises:
            ConfigError: ``sample`` is not between 0 and 1.
            FunctionError, InputError, ClusterError: as :meth:`startup` does.
            UserCodeError: as :meth:`JobHandle.result` does.
        """
        from map_reduce.client.explain import estimated
        from map_reduce.client.handle import JobHandle
        from map_reduce.client.inputs.kinds import held, read_inputs
        from map_reduce.client.inputs.sampling import sample_of
        from map_reduce.client.submission import submit
        from map_reduce.job import Job, Options

        if not 0 < sample <= 1:
            from map_reduce.errors import ConfigError

            raise ConfigError(f"sample is {sample!r}; it is a share of the input, such as 0.01")
        job = Job(map, reduce, combine, "", options or Options(), sort, sort_values)
        self._access.check_usable()
        with self._unless_interrupted("nothing runs on"), contextlib.ExitStack() as until_done:
            for part in held(data):
                until_done.callback(part.let_go)
            slots, loads = self._access.capacity()
            per_chunk = self._access.cluster.items_per_chunk
            sources = read_inputs(data, may_leave_out=job.options.skip is not None)
            taken = sample_of(sources, sample, slots, per_chunk)
            submitted = submit(self._access, job, [taken], slots, loads)
            handle = JobHandle(
                self._access, submitted, job.name, show_progress=False, keeper=self, outlives=False
            )
            until_done.callback(handle.release)
            handle.wait()
            status = JobSource(self._access, handle.id, submitted.master).status(tally=True)
        return estimated(status.figures, taken, combines=combine is not None)

    def attach(self, job_id: str) -> JobHandle:
        """Get the handle of a job that another program, or another person, has started.

        Args:
            job_id: the job's id (:attr:`JobHandle.id`, :meth:`jobs`), or the beginning of it.

        Raises:
            ConfigError: several ids begin like this; the message names them.
            JobLostError: no node knows the job: it was released, or its results have expired.
            ClusterError: the cluster does not answer.
        """
        from map_reduce.client.cluster.jobs import find_job
        from map_reduce.client.handle import JobHandle
        from map_reduce.client.submission import Submitted

        access = self._settled()
        access.patiently(access.members)
        job_id = find_job(access, job_id)
        status = JobSource(access, job_id, None).status()
        return JobHandle(
            access,
            Submitted(job_id, status.master),
            status.name,
            show_progress=self._progress,
            keeper=self,
        )

    def jobs(self) -> list[JobInfo]:
        """The jobs that the cluster knows, from all clients. Raises ClusterError.

        Jobs whose results were released are missing: see :meth:`history`.
        """

        return jobs_of(self._settled())

    def dashboard(self, port: int = 0) -> str:
        """Get a link to a page about the jobs and nodes. This program serves it until it ends.

        The page is on this machine only. Each link opens it once, in one browser.

        Args:
            port: port of the page; 0 takes a free one. The first call decides.

        Raises:
            ConfigError: the port is in use.
        """
        from map_reduce.client.dashboard.sources import page_of

        self._access.check_usable()
        with self._lock:
            if self._page is None:
                self._page = page_of(self._access, self._started, port)
            return self._page.link()

    def history(self, count: int = 100) -> list[JobInfo]:
        """List past jobs, the latest first, including those whose results are gone.

        Without a cluster, these are the jobs of all your scripts on this machine.

        Args:
            count: the largest number of jobs to return.

        Raises:
            ClusterError: no node answers.
        """
        from map_reduce.client.history.records import ClusterMemory, past_jobs

        return past_jobs(ClusterMemory(self._settled()), count)

    def record(self, job_id: str) -> JobRecord:
        """Get what is remembered about a job, even if its results are gone. ``print`` it.

        Args:
            job_id: the job's id (:attr:`JobHandle.id`, :meth:`history`), or the beginning of it.

        Raises:
            ConfigError: several ids begin like this; the message names them.
            JobLostError: nothing is remembered about it.
            ClusterError: no node answers.
        """
        from map_reduce.client.history.records import record_of

        return record_of(self._settled(), job_id)

    def await_results(
        self, job: JobHandle | None = None, timeout_s: float | None = None
    ) -> dict[Any, Any]:
        """Return the results of ``job``, or of the last started job: see
        :meth:`JobHandle.result`."""
        job = job or self._last
        if job is None:
            from map_reduce.errors import JobError

            raise JobError("no job was started; call startup(data, map, reduce) first")
        return job.result(timeout_s)

    def close(self) -> None:
        """End an embedded node, or close the connections to a cluster. You can call it again."""
        self._access.close()
        self._finalizer.detach()
        atexit.unregister(self._at_exit)

    def __enter__(self) -> ServerInterface:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if isinstance(error, KeyboardInterrupt):
                _interrupted(self._access, error, self._started)
            elif error is None:
                _tell_of_lost(self._access, self._started)
        finally:
            self.close()

    def _settled(self) -> Access:
        """Return the cluster once it has carried out all requests."""
        self._access.check_usable()
        self._access.settle()
        return self._access

    @contextlib.contextmanager
    def _unless_interrupted(self, undone: str) -> Iterator[None]:
        """Tell the user what Ctrl-C has undone."""
        try:
            yield
        except KeyboardInterrupt as interrupt:
            from map_reduce.client.interrupts import give_up  # seldom needed

            give_up(self._access, interrupt, [], f"interrupted; {undone}")
            raise


def _interrupted(access: Access, interrupt: BaseException, started: Iterable[JobHandle]) -> None:
    """Handle Ctrl-C while the program was not waiting for a job."""
    from map_reduce.client.interrupts import give_up  # seldom needed

    give_up(access, interrupt, [] if access.is_embedded else unfinished(started))


def _end(access: Access, started: Iterable[JobHandle]) -> None:
    """Run when the interpreter exits: after an interrupt, name the jobs that go on elsewhere."""
    try:
        interrupt = getattr(sys, "last_value", None)
        if isinstance(interrupt, KeyboardInterrupt) and not access.is_embedded and access.is_open:
            _interrupted(access, interrupt, started)
        elif interrupt is None:
            _tell_of_lost(access, started)
    finally:
        access.close()


def _tell_of_lost(access: Access, started: Iterable[JobHandle]) -> None:
    """Warn of unfinished jobs of a node in this process, because they end with it."""
    if access.is_embedded and access.is_open and any(job.is_running for job in started):
        # seldom needed

        tell_of_lost(started)


def _close_in_a_thread(access: Access, at_exit: Callable[[], None]) -> None:
    atexit.unregister(at_exit)
    threading.Thread(target=access.close, name="map-reduce-close").start()


def _open(address: Any, certs: str | Path | None, slots: int | None) -> tuple[Access, str]:
    """Find a cluster or start a node here; also return a description for people."""
    if address is not None and (not isinstance(address, str) or is_of_an_engine(address)):
        from map_reduce.engines.pool import open_engine  # few scripts need it

        return open_engine(address)
    found, passed_over = _find(address), ""
    if found is not None:
        from map_reduce.errors import ConfigError, NoNodeError

        try:
            access = _connect(found, address, certs)
        except NoNodeError:
            if found.binding:
                raise
            passed_over = f"; {found.source} names a cluster, but none of its nodes answers"
        else:
            if access.python == PYTHON:
                return access, f"using the cluster at {found.addresses[0]} ({found.source})"
            access.close()
            theirs = f"Python {access.python}, and this is Python {PYTHON}"
            if found.binding:
                raise ConfigError(
                    f"the cluster at {found.addresses[0]} ({found.source}) runs {theirs}; "
                    "functions can be sent only between equal minor versions. Run this program "
                    f"with Python {access.python}, or start a cluster with this Python: "
                    "map-reduce cluster"
                )
            passed_over = f"; {found.source} names a cluster that runs {theirs}"
    access, slots = _embed(slots)
    workers = f"{slots} worker{'s' if slots > 1 else ''}"
    return access, f"no cluster, so this process runs its own node with {workers}{passed_over}"


def _embed(slots: int | None) -> tuple[Access, int]:
    """Start a node in this process; also return its number of workers."""
    begun = embedded.begin()
    try:
        from map_reduce.util.gc_pause import not_collecting

        with not_collecting():  # most of it is imports, while workers start
            from dataclasses import replace

            from map_reduce.server.configs import ClusterConfig, NodeConfig

            config = NodeConfig.from_environment()
            if slots is not None:
                config = replace(config, slots=slots)
            access = embedded.embed(ClusterConfig.from_environment(), config, begun)
            try:
                _import_rest()
            except BaseException:
                access.close()
                raise
    except BaseException:  # Ctrl-C, too, must not leave worker processes behind
        if begun is not None:
            begun.end()
        raise
    return access, config.slots


def is_of_an_engine(address: str) -> bool:
    """Whether the address belongs to another engine: ``dask://…``, or only ``ray``."""
    return "://" in address or address in ("dask", "ray", "spark")


def _import_rest() -> None:
    """Import what the first job needs while the worker processes start.

    Later, if another thread of the script holds the interpreter's lock for long, each module would
    wait for it several times.
    """
    import map_reduce.client.handle
    import map_reduce.client.submission
    import map_reduce.pickling.changes  # noqa: F401


def _find(address: str | None) -> Found | None:
    if address == EMBEDDED or (address is None and not may_know_a_cluster()):
        return None
    if address is None and _is_a_task():
        return None  # a task would wait for a slot, and can hold the last one itself
    from map_reduce.server.discovery import find_cluster  # mostly there is no cluster

    return find_cluster(address)


def _is_a_task() -> bool:
    """Whether this is a worker process for which no cluster was named."""
    from map_reduce.pickling.rebuild import HERE

    return HERE.is_worker and not os.environ.get(ADDRESS_VARIABLE)


def _connect(found: Found, address: str | None, certs: str | Path | None) -> Access:
    # Imported here because an embedded node needs no network.
    from map_reduce.util.gc_pause import not_collecting

    with not_collecting():  # most of it is imports
        from map_reduce.server.configs import NodeConfig
        from map_reduce.session.cluster import connect_found

        packing = bool(NodeConfig.from_environment().compression)
        access = connect_found(found, address, certs, packing=packing)
    with contextlib.suppress(ClusterError):
        access.members()  # learns the other nodes, in case this one dies
    return access


def unfinished(jobs: Iterable[JobHandle]) -> list[JobHandle]:
    """Return the jobs that still run, as far as the cluster tells."""
    found = []
    for job in list(jobs):
        with contextlib.suppress(MapReduceError):
            if job.is_running and job.state not in ENDED:
                found.append(job)
    return found


def tell_of_lost(jobs: Iterable[JobHandle]) -> None:
    """Warn of jobs that have not ended, because their node is about to close."""
    for job in unfinished(jobs):
        say(
            f"job {short(job.id)} ({printable(job.name)}) has not ended, and stops now because "
            "this script ends: wait for it with result(), save() or wait()"
        )
