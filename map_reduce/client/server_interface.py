"""Defines ``ServerInterface``, which starts jobs on a cluster or on an embedded node.

Every import that runs before an embedded node has launched its workers delays their startup. This
module therefore imports little at the top, and loads other modules on first use.
"""

from __future__ import annotations

import atexit
import contextlib
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, TextIO, cast, overload

from map_reduce.client.bootstrap import (
    address_equals,
    can_open_session_lazily,
    is_worker_importing_module,
    open_session,
)
from map_reduce.client.bootstrap import is_of_an_engine as is_of_an_engine
from map_reduce.client.finalization import ExitToken
from map_reduce.client.reporting.tracebacks import with_short_tracebacks
from map_reduce.errors import ClusterError, ConfigError, JobError
from map_reduce.util.user_folders import EMBEDDED as EMBEDDED
from map_reduce.util.user_warnings import warn, warning_scope

if TYPE_CHECKING:
    from multiprocessing.context import BaseContext
    from pathlib import Path

    from typing_extensions import Unpack

    from map_reduce import job as job_api
    from map_reduce.calls import Retry
    from map_reduce.client.cluster.health import ClusterHealth
    from map_reduce.client.cluster.jobs import JobInfo
    from map_reduce.client.dashboard.server import DashboardServer
    from map_reduce.client.executors.executor import ClusterExecutor
    from map_reduce.client.executors.pool import ServerPool
    from map_reduce.client.explain import Explanation
    from map_reduce.client.history.records import JobRecord
    from map_reduce.client.inputs.dataset import Dataset, StoredInput
    from map_reduce.client.jobs import launch
    from map_reduce.client.jobs.handle import JobHandle
    from map_reduce.client.jobs.job_control import JobControl
    from map_reduce.client.loops.context import LoopContext
    from map_reduce.client.pipeline import runner
    from map_reduce.client.pipeline.pipeline import Pipeline
    from map_reduce.client.signatures import (
        InKey,
        InValue,
        JobKeywords,
        Key,
        Keyed,
        Map,
        MapKeywords,
        Mixed,
        Paths,
        Reduce,
        Result,
        Untyped,
        Value,
    )
    from map_reduce.files import Files
    from map_reduce.job import MapFunction, Options, ReduceFunction
    from map_reduce.session.cluster import Session
    from map_reduce.source import Source

DATASET_TTL_S = 86_400.0


@with_short_tracebacks
class ServerInterface:
    """Run functions in parallel, on this machine or on a cluster.

    The server connects to the cluster at ``address``. Without an address, it tries the environment
    variable ``MAP_REDUCE_ADDRESS`` and then the current user's cluster file, which is written by
    ``map-reduce cluster``, ``map-reduce use`` and ``scripts/batch_run``. If no cluster is
    configured, it starts an *embedded* node in this process. It reports its choice in one line on
    standard error, unless you pass "embedded".

    Several jobs can run at the same time, and can be started from different threads. Calling
    :meth:`close` or leaving a ``with`` block stops an embedded node and its jobs. Jobs on a cluster
    keep running.

    For example::

        with ServerInterface() as server:
            lengths = list(server.map(len, ["one", "three"]))

    Args:
        address: ``HOST:PORT`` of any node of a cluster. Pass "embedded" to start a node in this
            process even if a cluster is configured, or "inline" to call the functions in the thread
            that waits for their results, which is useful in tests and debuggers. To run on Dask,
            Ray or Spark, pass ``dask://HOST:8786``, ``ray://HOST:10001``, ``spark://HOST:7077``, an
            open client or session, an executor, or a :class:`map_reduce.engines.Engine`.
        certs: the folder with the client's certificates, as created by ``map-reduce certs issue``.
            Defaults to ``MR_CERTS_FOLDER``. Without certificates, you can only use your own
            clusters on this machine.
        slots: the number of worker processes of an embedded node. Defaults to one per processor.
        progress: whether to show a progress bar. By default, it is shown only on a terminal.
        quiet: if true, do not report on standard error which cluster is used, which problems it
            has, and what was detected in the input files.
        prints: a file that receives whatever your functions print on an embedded node, with each
            line labelled with its task. By default, the lines go to standard output and standard
            error, and are labelled only on terminals and in notebooks. On a cluster, use
            :meth:`JobHandle.logs`.

    Raises:
        NoNodeError: no node responds at the address.
        ConfigError: an address, a setting or a certificate is invalid; the message names it.
    """

    _MAP_REDUCE_UNSENT = (
        "_session",
        "_open_later",
        "_opening",
        "_at_exit",
        "_finalizer",
        "_prints",
    )
    """Attributes that are not sent to workers along with a module's state.

    A worker creates its own values when it imports the module.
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
        self._has_executors = False
        self._started: weakref.WeakSet[JobControl] = weakref.WeakSet()
        self._page: DashboardServer | None = None
        self._pipeline_inputs: weakref.WeakSet[StoredInput] = weakref.WeakSet()
        self._quiet = quiet
        self._prints = prints
        self._opening = threading.Lock()
        self._open_later: Callable[[], tuple[Session, str]] | None = None
        # Workers import the user's modules, but rarely use a server that is created at import time.
        # In that case, defer opening the session.
        is_imported = is_worker_importing_module()
        if is_imported and can_open_session_lazily(address):
            self._open_later = partial(open_session, address, certs, slots)
            return
        self._adopt_session(*open_session(address, certs, slots))
        if not quiet and not is_imported and not address_equals(EMBEDDED, address):
            self._print_cluster_notice()

    def _print_cluster_notice(self) -> None:
        """Print where the work will run, and any problems that the cluster has."""
        from map_reduce.client.reporting.progress_bar import print_notice

        self._session.is_quiet = False
        print_notice(self.where)
        if not self._session.is_embedded:
            from map_reduce.client.cluster import health_notice

            health_notice.report_initial_problems(self._session)

    def _adopt_session(self, session: Session, where: str) -> None:
        """Take ownership of a session, and arrange for it to be closed eventually."""
        from map_reduce.client.reporting import task_output

        session.is_quiet = self._quiet
        session.listen(task_output.LiveOutput(self._prints, session.plain_loops).show)
        self._at_exit = partial(_at_exit, session, self._started, self._pipeline_inputs)
        atexit.register(self._at_exit)
        # Close the session in a new thread, because garbage collection can run the finalizer in any
        # thread, including one of the node's threads.
        self._finalizer = weakref.finalize(self, _close_in_a_thread, session, self._at_exit)
        self._finalizer.atexit = False
        self._session = session
        self.where = where
        self._open_later = None

    # Type checkers would accept any attribute name if they saw __getattr__.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            if name in ("_session", "where") and "_open_later" in vars(self):
                with self._opening:
                    if self._open_later is not None:
                        self._adopt_session(*self._open_later())
                return vars(self)[name]
            return object.__getattribute__(self, name)

    @property
    def is_embedded(self) -> bool:
        """Whether the server uses a node in this process, which stops when the process exits."""
        return self._session.is_embedded

    @property
    def runs_here(self) -> bool:
        """Whether tasks run on this machine, as the current user, with access to the same files."""
        return self._session.is_private

    # Type checkers use the first overload that matches, so the order matters.
    @overload
    def startup(
        self,
        data: Keyed[InKey, InValue],
        map: Map[InKey, InValue, Key, Value],
        reduce: Reduce[Key, Value, Result],
        combine: ReduceFunction | None = None,
        **keywords: Unpack[JobKeywords],
    ) -> JobHandle[Key, Result]: ...

    @overload
    def startup(
        self,
        data: Paths,
        map: Map[int, str, Key, Value],
        reduce: Reduce[Key, Value, Result],
        combine: ReduceFunction | None = None,
        **keywords: Unpack[JobKeywords],
    ) -> JobHandle[Key, Result]: ...

    @overload
    def startup(
        self,
        data: Untyped,
        map: Map[Any, Any, Key, Value],
        reduce: Reduce[Key, Value, Result],
        combine: ReduceFunction | None = None,
        **keywords: Unpack[JobKeywords],
    ) -> JobHandle[Key, Result]: ...

    @overload
    def startup(
        self,
        data: Iterable[InValue],
        map: Map[int, InValue, Key, Value],
        reduce: Reduce[Key, Value, Result],
        combine: ReduceFunction | None = None,
        **keywords: Unpack[JobKeywords],
    ) -> JobHandle[Key, Result]: ...

    @overload
    def startup(
        self,
        data: Mixed,
        map: Map[Any, Any, Key, Value],
        reduce: Reduce[Key, Value, Result],
        combine: ReduceFunction | None = None,
        **keywords: Unpack[JobKeywords],
    ) -> JobHandle[Key, Result]: ...

    def startup(
        self,
        data: Any,
        map: MapFunction,
        reduce: Any,
        combine: ReduceFunction | None = None,
        *,
        name: str = "",
        options: Options | None = None,
        sort: bool = False,
        sort_values: bool | Callable[[Any], Any] = False,
        save_as: str = "",
    ) -> JobHandle:
        """Start a MapReduce job and return its handle, without waiting for it to finish.

        >>> def split_words(line_number, line):
        ...     return [(word, 1) for word in line.split()]
        >>> job = server.startup(["a b", "b"], split_words, lambda word, counts: sum(counts))
        >>> sorted(job.result().items())
        [('a', 1), ('b', 2)]

        Args:
            data: the input. A list or any other iterable is mapped as ``map(index, item)``, and a
                mapping as ``map(key, value)``. A path, a pattern such as ``"logs/*.gz"``, a list of
                ``pathlib.Path`` or :class:`map_reduce.Files` is mapped as
                ``map(line_number, line)``, with lines numbered from 0 in each file. You can also
                pass another job's handle, which is mapped as ``map(key, result)``, a
                :class:`.Dataset`, or a list of inputs that contains a handle or a dataset. If the
                other job is still running, this call waits for it.
            map, reduce, combine, name, sort, sort_values, save_as: see :class:`map_reduce.Job`.
            options: the job's settings, such as ``Options(on_bad_record="skip:10")``; see
                :class:`map_reduce.Options`.

        Returns:
            The job's handle, which is always truthy.

        Raises:
            FunctionError: a function is not callable, or cannot be sent to the workers.
            InputError: the data cannot be read; the message names the file or item.
            ClusterError: the cluster does not respond, or did not start the job within 60 seconds.
        """
        from map_reduce import job as job_api
        from map_reduce.client.jobs import launch, submission

        options = options or job_api.Options()
        job = job_api.Job(map, reduce, combine, name, options, sort, sort_values, save_as)
        self._session.check_usable()
        with (
            warning_scope(),
            submission.equal_job_policy(wait=False),
            self._reporting_interrupt("the job was not started"),
        ):
            started = launch.start_job(
                self._session,
                job,
                data,
                _choose_submit(job),
                show_progress=self._progress,
                keeper=self,
            )
        self._last = started
        self._record_started_job(started)
        return started

    @overload
    def read(
        self,
        data: Files[Any, InValue]
        | Source[InValue]
        | Sequence[Files[Any, InValue] | Source[InValue]]
        | Sequence[Pipeline[InValue]],
        *,
        options: Options | None = None,
    ) -> Pipeline[InValue]: ...

    @overload
    def read(
        self,
        data: JobHandle[InKey, InValue]
        | Sequence[JobHandle[InKey, InValue]]
        | Mapping[InKey, InValue],
        *,
        options: Options | None = None,
    ) -> Pipeline[tuple[InKey, InValue]]: ...

    # A path gives lines or rows, depending on its file extension.
    @overload
    def read(self, data: Paths | Untyped, *, options: Options | None = None) -> Pipeline[Any]: ...

    @overload
    def read(
        self, data: Iterable[InValue], *, options: Options | None = None
    ) -> Pipeline[InValue]: ...

    def read(self, data: Any, *, options: Options | None = None) -> Pipeline[Any]:
        """Return a :class:`Pipeline` over the records of an input.

        Nothing is read until the pipeline runs.

        >>> server.read(["a", "bc"]).map(len).collect()
        [1, 2]

        Args:
            data: the input. A list or any other iterable gives its items. A path, a pattern such as
                ``"logs/*.gz"``, or a list of ``pathlib.Path`` gives lines. A table, such as
                :class:`map_reduce.Csv`, ``"a.parquet"`` or a data frame, gives rows. A mapping or a
                job gives (key, value) pairs, and a list of pipelines gives the items of all of
                them. A :class:`map_reduce.Source` gives the records of your own format. Any other
                input accepted by :meth:`startup` works too.
            options: settings for every run of the pipeline; see :class:`map_reduce.Options`.
        """
        self._session.expect_pipelines()
        from map_reduce.client.pipeline import pipeline

        return pipeline.read(self._pipelines(), data, options)

    @overload
    def map(
        self,
        function: Callable[..., Coroutine[Any, Any, Result]],
        /,
        *iterables: Iterable[Any],
        **keywords: Unpack[MapKeywords],
    ) -> Generator[Result, None, None]: ...

    @overload
    def map(
        self,
        function: Callable[..., Result],
        /,
        *iterables: Iterable[Any],
        **keywords: Unpack[MapKeywords],
    ) -> Generator[Result, None, None]: ...

    def map(
        self,
        function: Callable[..., Any],
        /,
        *iterables: Iterable[Any],
        ordered: bool = True,
        options: Options | None = None,
        concurrency: int | None = None,
        rate: str | None = None,
        retry: Retry | int | None = None,
        version: str | int | None = None,
        dedupe: bool = False,
        calls_max: int | None = None,
        default: Any = ...,
        read_in_thread: bool = False,
    ) -> Generator[Any, None, None]:
        """Apply a function to every item in parallel, like the built-in ``map``.

        >>> list(server.map(len, ["one", "three"]))
        [3, 5]
        >>> list(server.map(lambda base, exponent: base**exponent, [2, 3], [3, 2]))
        [8, 9]

        The work starts when you first iterate over the results. Closing or discarding the
        iterator cancels the remaining calls. Items are read a limited distance ahead of the
        results, so the input can be infinite. Strings and paths are treated as items, not as files.
        If a call fails, its exception is raised when the iterator reaches that item, in the same
        form as by :meth:`JobHandle.result`.

        Args:
            iterables: the function receives one item from each iterable, until the shortest is
                exhausted.
            ordered: if false, results are yielded as soon as they are ready.
            options: the run's settings, such as ``Options(cache=True)`` to reuse the results of
                earlier runs. Calls have no timeout unless you set ``timeout_s``.
            concurrency: the maximum number of concurrent calls on all workers together.
            rate: the maximum rate of calls on all workers together, such as "600/min".
            retry: how to retry a failed call: a :class:`Retry`, or the maximum number of attempts.
            version: identifies the function in the cache in place of its code, so that editing the
                function does not repeat any calls.
            dedupe: if true, call the function only once for equal items.
            calls_max: the maximum number of calls in this run, including retries. If more are
                needed, the run raises ``CallLimitError``.
            default: the result for an item whose call fails. The loop then continues, and warns.
            read_in_thread: if true, read the items in a background thread, as ``Pool.imap`` does.
                Results are then still yielded while the input blocks, for example on a queue that
                your loop fills. By default, items are read in the thread that iterates over the
                results, which an SQLite cursor requires.
        """
        from map_reduce.client.loops import server_map
        from map_reduce.client.loops.results import wrap_results_generator
        from map_reduce.client.reporting.iteration_errors import iterate_while_open

        limits = {
            "concurrency": concurrency,
            "rate": rate,
            "retry": retry,
            "version": version,
            "dedupe": dedupe,
            "calls_max": calls_max,
        }
        results = server_map.map_items(
            self._loops(),
            function,
            iterables,
            ordered,
            options,
            limits,
            default=default,
            read_in_thread=read_in_thread,
        )
        can_skip = options is not None and options.skip is not None and default is ...
        return wrap_results_generator(
            iterate_while_open(self._session, results), iterables, can_skip=can_skip
        )

    def executor(
        self,
        max_workers: int | None = None,
        mp_context: BaseContext | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        *,
        max_tasks_per_child: int | None = None,
        options: Options | None = None,
    ) -> ClusterExecutor:
        """Return a :class:`concurrent.futures.Executor` that runs calls on all workers.

        All its calls form one job, which ends at ``shutdown``. If a call raises, the exception is
        set on its future, with the worker's traceback as its cause. If a call kills its worker
        process, its future gets a ``WorkerDiedError`` and the other calls continue.

        >>> with server.executor() as executor:
        ...     executor.submit(pow, 2, 10).result()
        1024

        Args:
            max_workers: the maximum number of concurrent calls in the whole cluster. Defaults to
                one per slot.
            mp_context: accepted for compatibility. The nodes start the workers, so the start method
                has no effect.
            initializer, initargs: each worker process calls ``initializer(*initargs)`` before its
                first call. If that fails, all calls get a ``BrokenProcessPool``.
            max_tasks_per_child: the number of calls after which a worker process is replaced.
            options: as for :meth:`map`, except that ``cache``, ``seed``, ``on_bad_record``,
                ``concurrency``, ``rate``, ``retry`` and ``calls_max`` are not supported.
        """
        from map_reduce.client.executors import executor, pool_arguments

        pool = pool_arguments.check_pool_arguments(
            max_workers, mp_context, initializer, initargs, max_tasks_per_child
        )
        options = executor.check_call_options(options, "server.executor")
        self._session.check_usable()
        self._has_executors = True
        return executor.ClusterExecutor(self._loops(), options, "executor", pool)

    def pool(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        *,
        options: Options | None = None,
    ) -> ServerPool:
        """Return a pool like :class:`map_reduce.Pool` that uses this server's workers.

        >>> with server.pool() as pool:
        ...     pool.starmap(pow, [(2, 3), (3, 2)])
        [8, 9]
        """
        from map_reduce.client.executors import pool

        arguments = pool.check_standard_arguments(
            processes, initializer, initargs, maxtasksperchild
        )
        self._has_executors = True
        return pool.ServerPool(self._loops(), arguments, options)

    def joblib_backend(self, *, options: Options | None = None) -> Any:
        """Return a backend for ``joblib.parallel_config`` that runs joblib's tasks on all workers.

        Each ``joblib.Parallel`` runs as one job. ``options`` is the same as for :meth:`executor`.
        joblib's ``initializer`` and ``inner_max_num_threads`` are supported. Arguments that have no
        effect cause a warning.

        For example::

            from joblib import Parallel, delayed, parallel_config

            with parallel_config(backend=server.joblib_backend()):
                squares = Parallel()(delayed(pow)(n, 2) for n in range(10))

        Raises:
            ConfigError: joblib is not installed.
        """
        from map_reduce.client.executors import executor

        options = executor.check_call_options(options, "server.joblib_backend")
        try:
            from map_reduce.client.executors.joblib_backend import JoblibBackend
        except ImportError as error:
            raise ConfigError(
                f"server.joblib_backend() needs joblib; run pip install joblib ({error})"
            ) from error
        self._has_executors = True
        return JoblibBackend(self._loops(), options)

    def dataset(self, data: Any, *, name: str = "", ttl_s: float = DATASET_TTL_S) -> Dataset:
        """Store an input in the cluster once, so that many jobs can read it.

        Jobs get the same records from the dataset as from the original data.

        >>> with server.dataset(["a", "bc"]) as words:
        ...     server.read(words).map(len).collect()
        [1, 2]

        Args:
            data: as for :meth:`startup`, but not a job or a dataset. Files are stored uncompressed.
            ttl_s: the number of seconds until the dataset is deleted, unless you release it
                earlier. Defaults to one day.

        Raises:
            InputError: the data cannot be read; the message names the file or item.
            ClusterError: the cluster does not respond, or did not store the dataset.
        """
        from map_reduce.client.jobs import launch

        return self._store_dataset(launch.dataset_job(name, ttl_s), data)

    def _store_dataset(self, job: job_api.Job, data: Any) -> Dataset:
        from map_reduce.client.jobs import launch

        self._session.check_usable()
        with warning_scope(), self._reporting_interrupt("the dataset was not stored"):
            return launch.store_dataset(self._session, job, data, keeper=self)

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
        """Estimate the cost of a job from a sample of its input, and return a printable report.

        The functions run on the sample as a small job, whose results are deleted. Once a job has
        run, :meth:`JobHandle.explain` shows the measured values.

        For example::

            print(server.explain("logs/*.gz", maps.words, reducers.count))

        Args:
            data, map, reduce, combine, options, sort, sort_values: as for :meth:`startup`; ``data``
                cannot be an iterator.
            sample: the fraction of the input to read. The sample is taken from eight positions,
                with at least 64 KiB or 125 items from each, and at most 4 MiB or 25,000 items in
                total. A map function with ``concurrency``, ``rate`` or ``retry`` is called for only
                about eight of these records.

        Raises:
            ConfigError: ``sample`` is not between 0 and 1.
            FunctionError, InputError, ClusterError: see :meth:`startup`.
            UserCodeError: see :meth:`JobHandle.result`.
        """
        from map_reduce import job as job_api
        from map_reduce.client.jobs import launch

        if not 0 < sample <= 1:
            raise ConfigError(
                f"sample must be a fraction of the input in (0, 1], such as 0.01, got {sample!r}"
            )
        job = job_api.Job(map, reduce, combine, "", options or job_api.Options(), sort, sort_values)
        self._session.check_usable()
        with warning_scope(), self._reporting_interrupt("nothing is left running"):
            return launch.estimate_job(
                self._session, job, data, sample, _choose_submit(job), keeper=self
            )

    def attach(self, job_id: str) -> JobHandle:
        """Return the handle of a job that another program or user started.

        For a pipeline, the result is a :class:`PipelineHandle`. For a dataset, it is a handle that
        jobs and pipelines can read as that dataset; only the handle's ``release()`` deletes it.

        For example::

            results = server.attach(job_id).result()

        Args:
            job_id: the job's id (see :attr:`JobHandle.id` and :meth:`jobs`), or a unique prefix of
                it.

        Raises:
            ConfigError: the prefix matches several ids; the message lists them.
            JobLostError: no node knows the job: it was released, or its results have expired.
            ClusterError: the cluster does not respond.
        """
        from map_reduce.client.cluster import jobs as cluster_jobs
        from map_reduce.client.jobs import attached_dataset, handle, launch

        session = self._flushed_session()
        session.with_retries(session.members)
        job_id = cluster_jobs.find_job(session, job_id)
        submitted, status = launch.find_submitted_job(session, job_id)
        if status.progress.stages:
            return cast("JobHandle", self._pipelines().attach(submitted, status.name))
        return attached_dataset.attach_dataset(
            session, submitted, status, self
        ) or handle.JobHandle(
            session, submitted, status.name, show_progress=self._progress, keeper=self
        )

    def jobs(self) -> list[JobInfo]:
        """Return the cluster's current jobs, from all clients.

        Jobs whose results were released are not included; see :meth:`history`.

        For example::

            for info in server.jobs():
                print(info)

        Raises:
            ClusterError: the cluster does not respond.
        """
        from map_reduce.client.cluster import jobs as cluster_jobs

        return cluster_jobs.list_cluster_jobs(self._flushed_session())

    def health(self) -> ClusterHealth:
        """Check all nodes and return the cluster's problems, as ``map-reduce ring`` does.

        If no node responds, this is reported as a problem rather than raised as an exception.

        For example::

            print(server.health())
        """
        from map_reduce.client.cluster import health as cluster_health

        self._session.check_usable()
        return cluster_health.check_health(self._session)

    def dashboard(self, port: int = 0) -> str:
        """Start a web page that shows the jobs and nodes, and return a link to it.

        This process serves the page until it exits, and only to the local machine. Each link can be
        opened once, in one browser.

        For example::

            print(server.dashboard())

        Args:
            port: the port to listen on, or 0 for any free port. Only the first call sets the port.

        Raises:
            ConfigError: the port is in use.
        """
        self._session.check_usable()
        with self._lock:
            if self._page is None:
                from map_reduce.client.dashboard import serving

                self._page = serving.start_dashboard(self._session, port)
            return self._page.link()

    def history(self, count: int = 100) -> list[JobInfo]:
        """Return past jobs, newest first, including those whose results are gone.

        Without a cluster, these are the jobs of all your scripts on this machine.

        For example::

            for info in server.history(10):
                print(info)

        Args:
            count: the maximum number of jobs to return.

        Raises:
            ClusterError: no node responds.
        """
        from map_reduce.client.history import listing, sources

        return listing.past_jobs(sources.ClusterHistory(self._flushed_session()), count)

    def record(self, job_id: str) -> JobRecord:
        """Return a job's printable history record, even if its results are gone.

        For example::

            print(server.record(job.id))

        Args:
            job_id: the job's id (see :attr:`JobHandle.id` and :meth:`history`), or a unique prefix
                of it.

        Raises:
            ConfigError: the prefix matches several ids; the message lists them.
            JobLostError: there is no record of the job.
            ClusterError: no node responds.
        """
        from map_reduce.client.history import records

        return records.find_cluster_record(self._flushed_session(), job_id)

    def await_results(
        self, job: JobHandle[Key, Value] | None = None, timeout_s: float | None = None
    ) -> dict[Key, Value]:
        """Wait for a job and return its results, as :meth:`JobHandle.result` does.

        If ``job`` is omitted, the job that :meth:`startup` started last is used.

        >>> from map_reduce import maps, reducers
        >>> job = server.startup(["a a"], maps.words, reducers.count)
        >>> server.await_results()
        {'a': 2}
        """
        job = job or self._last
        if job is None:
            raise JobError("no job was started; call startup(data, map, reduce) first")
        return job.result(timeout_s)

    def close(self) -> None:
        """Stop an embedded node, or close the connections to a cluster.

        Unlike ``Pool.close``, this method stops unfinished calls, loops and jobs, with a warning.
        Jobs that were started on a cluster keep running. A ``with`` block first waits for the calls
        of executors and pools, and then calls this method. Calling it more than once is safe.

        For example::

            server = ServerInterface()
            try:
                lengths = list(server.map(len, ["one", "three"]))
            finally:
                server.close()
        """
        if self._open_later is not None:
            self._open_later = _raise_closed
            return
        # If an exception is being handled, unfinished work is expected and needs no warning.
        is_failing = sys.exc_info()[1] is not None
        # Executors also run loops. Stop them first, so that their calls are reported only once.
        had_calls = self._finish_executors(aborts=True)
        if not is_failing:
            _warn_about_unfinished_jobs(self._session, self._started)
            _warn_of_unfinished_loops(self._session, self._started)
        _release_and_close(self._session, self._pipeline_inputs)
        self._finalizer.detach()
        atexit.unregister(self._at_exit)
        # Warn last, because a warnings filter can turn the warning into an exception.
        if had_calls and not is_failing:
            warn(
                "server.close() has cancelled calls that had not finished. Wait for them first, "
                "with executor.shutdown(), or with pool.close() and pool.join()"
            )

    def __enter__(self) -> ServerInterface:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if self._open_later is not None:
                return
            if isinstance(error, KeyboardInterrupt):
                _on_interrupt(self._session, error, self._started)
            elif error is None:
                self._finish_executors(aborts=False)
        finally:
            self.close()

    def _finish_executors(self, *, aborts: bool) -> bool:
        if self._has_executors:
            from map_reduce.client.executors import dispatch

            return dispatch.finish_executors(self._session, aborts=aborts)
        return False

    def _loops(self) -> LoopContext:
        from map_reduce.client.loops.context import LoopContext

        return LoopContext(self._session, self._progress, self._pipelines)

    def _pipelines(self) -> runner.PipelineRunner:
        from map_reduce.client.pipeline import runner

        return runner.PipelineRunner(
            self._session,
            show_progress=self._progress,
            keeper=self,
            store=self._store_pipeline_input,
            on_start=self._record_started_job,
            release_at_end=self._release_at_end,
        )

    def _store_pipeline_input(self, data: Any, for_cache: bool) -> Dataset:
        from map_reduce.client.jobs import launch

        job = launch.dataset_job("input of a pipeline", DATASET_TTL_S, for_cache=for_cache)
        dataset = self._store_dataset(job, data)
        self._release_at_end(dataset)
        return dataset

    def _release_at_end(self, data: StoredInput) -> None:
        with self._lock:
            self._pipeline_inputs.add(data)

    def _record_started_job(self, job: JobControl) -> None:
        with self._lock:
            self._started.add(job)

    def _flushed_session(self) -> Session:
        """Wait until the cluster has executed the session's pending requests, and return it."""
        self._session.check_usable()
        self._session.flush()
        return self._session

    @contextlib.contextmanager
    def _reporting_interrupt(self, undone: str) -> Iterator[None]:
        """If Ctrl-C interrupts the ``with`` block, report the aborted work named by ``undone``."""
        try:
            yield
        except KeyboardInterrupt as interrupt:
            from map_reduce.client.jobs import interrupts

            interrupts.handle_interrupt(self._session, interrupt, [], f"interrupted; {undone}")
            raise


def _raise_closed() -> NoReturn:
    raise ClusterError("this ServerInterface was closed; create a new one")


def _choose_submit(job: job_api.Job) -> launch.Submit:
    if job.call_policy is None and job.options.cache:
        from map_reduce.client.pipeline.cached_jobs import submit_with_cache

        return submit_with_cache
    if job.call_policy is None:
        from map_reduce.client.jobs.submission import submit

        return submit
    from map_reduce.client.pipeline.staged_jobs import submit_in_stages

    return submit_in_stages


atexit.register(id, ExitToken())


def _at_exit(
    session: Session, started: Iterable[JobControl], inputs: Iterable[StoredInput]
) -> None:
    """Close the session at interpreter exit, and report any unfinished jobs."""
    try:
        interrupt = getattr(sys, "last_value", None)
        if isinstance(interrupt, KeyboardInterrupt) and not session.is_embedded and session.is_open:
            _on_interrupt(session, interrupt, started)
        elif interrupt is None:
            _warn_about_unfinished_jobs(session, started)
    finally:
        _release_and_close(session, inputs)


def _release_and_close(session: Session, inputs: Iterable[StoredInput]) -> None:
    """Release the inputs that were stored for pipelines, and close the session.

    An input is retained only if a pipeline that reads it is still running.
    """
    try:
        for dataset in list(inputs):
            dataset.release()
    finally:
        session.close()


def _on_interrupt(
    session: Session, interrupt: BaseException, started: Iterable[JobControl]
) -> None:
    """Handle a Ctrl-C that occurred while the program was not waiting for a job."""
    from map_reduce.client.jobs import interrupts

    # Report only jobs with a handle. The user cannot wait for the others, such as a loop's jobs.
    with_handles = [job for job in list(started) if job._outlives]
    running = [] if session.is_embedded else interrupts.find_unfinished(with_handles)
    interrupts.handle_interrupt(session, interrupt, running)


def _warn_about_unfinished_jobs(session: Session, started: Iterable[JobControl]) -> None:
    """Warn about an embedded node's unfinished jobs, which stop when the node does."""
    jobs = session.open_jobs.copy()
    for job in list(started):
        # Skip jobs for which the user has no handle to wait on.
        if not job._outlives:
            jobs.pop(job.id, None)
    if session.is_embedded and session.is_open and jobs:
        from map_reduce.client.jobs import interrupts

        interrupts.warn_about_unfinished_jobs(session, jobs)


def _warn_of_unfinished_loops(session: Session, started: Iterable[JobControl]) -> None:
    """Warn about partly consumed loops, which stop with the session even on a cluster."""
    streams = [job for job in list(started) if job.is_running and not job._outlives]
    has_calls = any(loop.has_calls for loop in [*session.loops])
    if session.is_open and (has_calls or streams):
        from map_reduce.client.jobs import interrupts
        from map_reduce.client.reporting.progress_bar import print_notice

        if has_calls or interrupts.find_unfinished(streams):
            print_notice(
                "a loop has not finished and will stop because its server is closing: read all its "
                "results first, or call close() on them"
            )


def _close_in_a_thread(session: Session, at_exit: Callable[[], None]) -> None:
    atexit.unregister(at_exit)
    threading.Thread(target=session.close, name="map-reduce-close").start()
