"""Submits a job to the cluster.

:func:`submit` takes input descriptions (``client/inputs/describe.py``). It splits the inputs,
samples their keys if the job sorts, and submits the specification::

    functions ──pickle──▶ inline or block ┐
    items ──chunks──▶ inline or blocks    ├─▶ JobSpec ──block──▶ a node, which starts the job
    files ──plan──▶ byte ranges or blocks ┘

The job's id is the hash of a *birth certificate*: a digest of the functions, a nonce, and the
initial members of the job's record. Storing the specification at the id's position on the ring
submits the job, because each node that holds the specification ensures that the job has a master.
The first of these nodes is told to start immediately, without waiting for that check or for the
other replicas. The submission is complete when a majority has the specification and the job's
record has been written. That is impossible if the members named in the certificate are gone. The
client then resubmits the job under a new id, and stores its data again.

Small data is embedded in the specification. If all nodes see the same files, they read them in
place; otherwise the files' contents are stored in the ring. If the submission fails, the stored
data is deleted.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from map_reduce._version import PYTHON
from map_reduce.client.checks.function_check import FunctionCheck
from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.inputs.files.line_numbers import needs_line_numbers, uses_origins
from map_reduce.client.inputs.kinds import (
    AnyInput,
    Converters,
    FileInput,
    ItemInput,
    RingInput,
    collect_converters,
)
from map_reduce.client.inputs.pending_blocks import PendingBlocks
from map_reduce.client.inputs.shared_parts import store_inline_pieces
from map_reduce.client.inputs.splitter import (
    SPEC_INLINE_BYTES_MAX,
    InputSplitter,
    SplitInput,
    has_many_splits,
)
from map_reduce.client.jobs.acceptance import await_acceptance
from map_reduce.client.jobs.job_division import shares_small_shuffle
from map_reduce.client.jobs.task_settings import (
    check_placement,
    describe_imports,
    find_embedded_secrets,
    make_task_rules,
    place_gpu_functions,
)
from map_reduce.client.reporting.titles import make_title
from map_reduce.counters import PerTask
from map_reduce.dht.records.record import Birth
from map_reduce.dht.ring.placement import CHOICES, BlockPlacement
from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER
from map_reduce.errors import (
    ClusterError,
    InputError,
)
from map_reduce.job import Job
from map_reduce.maps import is_ready_made
from map_reduce.messages import (
    SPEC_BYTES_MAX,
    BlockRef,
    CachePlan,
    Done,
    Functions,
    InlineItems,
    JobSpec,
    PartItems,
    ReleaseJob,
    Split,
    Stage,
    StagePlan,
    StoredStage,
    SubmitJob,
    derive_key,
    get_split_block,
    names,
)
from map_reduce.messages.identifiers import Member, distance, identifier_of
from map_reduce.pickling.buffers import without_buffers
from map_reduce.scheduling.jobs.partitioning import PARTITIONS_MAX, partitions_for, splits_max_for
from map_reduce.session.cluster import Session
from map_reduce.shipping.functions import gather_functions, pickle_functions
from map_reduce.shipping.modules import UsedModules
from map_reduce.system.names import user_name
from map_reduce.util.compression import compress
from map_reduce.util.user_warnings import get_collected_warnings

if TYPE_CHECKING:
    from map_reduce.client.cache.evictions import EvictionWatch
    from map_reduce.client.cache.lookup import FeedLookupResult
    from map_reduce.client.checks.required_modules import NeededModule
    from map_reduce.client.inputs.sampling.costs import SampleInput
    from map_reduce.client.jobs.reusable_work import ListKeys
    from map_reduce.client.reporting.idle_slots import IdleWatch
    from map_reduce.job import Options
    from map_reduce.messages.cache import ItemCachePlan
    from map_reduce.plan.labels import StepLabel
    from map_reduce.plan.plan import PipelinePlan

log = logging.getLogger(__name__)


NONCE_BYTES = 16


SUBMISSIONS_MAX = 5
"""Maximum number of submission attempts. Each attempt chooses new members for the job's record."""

PutBlock = Callable[[bytes], BlockRef]

_may_wait: ContextVar[bool | None] = ContextVar("may wait for equal jobs", default=None)


@contextlib.contextmanager
def equal_job_policy(*, wait: bool) -> Iterator[None]:
    """Set whether submissions in the block wait for equal jobs (``duplicate_jobs.py``).

    They wait by default. The outermost block takes precedence, so that a blocking command can be
    built from calls that return handles.
    """
    outer = _may_wait.get()
    token = _may_wait.set(wait if outer is None else outer)
    try:
        yield
    finally:
        _may_wait.reset(token)


class SubmittedJob(NamedTuple):
    """The outcome of submitting a job.

    Attributes:
        master: the node that accepted the job, if known. The client queries this node first.
        inferred_types: the inferred column types of the inputs, as ``explain`` shows them.
        evictions: watches for cache evictions, if the job writes to the cache.
        suggests_per_item: whether the job repeats work that ``Cache(per_item=True)`` could reuse.
        folds: as for ``describe_slow_fold``.
    """

    job_id: str
    master: Member | None
    inferred_types: tuple[str, ...] = ()
    evictions: EvictionWatch | None = None
    idle_watch: IdleWatch | None = None
    suggests_per_item: bool = False
    folds: tuple[tuple[int, StepLabel], ...] = ()


class PipelineStages(NamedTuple):
    """The stages of a pipeline, with the settings that :func:`submit` needs for them.

    Attributes:
        numbered: whether the steps need line numbers.
        work: the job or plan from which the stages were built.
        plan_cache: returns the cache plan, if the cache is enabled. It receives the splits, the
            job's id, a function that stores an input block, and a function that stores a block
            that outlives the job.
        is_hidden, source_names, streams, has_loop, begins_small, had_gpus, task_bytes_max,
            groups_parts, has_spare_stage: as in :class:`StagePlan`.
        hides_splits: whether the result is independent of the input's split boundaries.
        is_awaited: whether the script blocks until the job finishes, so that its files stay in
            place.
        identify_code: if the cache is enabled, returns a digest of the cached code, or "" if the
            run must not wait for an equal job. It is called before ``plan_cache``.
        list_keys: like ``ListKeys`` in ``reusable_work.py``, but it first receives the splits.
        item_options: the options for the cache by item, if they differ from the job's.
    """

    stages: tuple[Stage, ...]
    numbered: bool
    work: Job | PipelinePlan
    plan_cache: Callable[[SplitInput, str, PutBlock, PutBlock], CachePlan] | None = None
    is_hidden: bool = False
    source_names: tuple[str, ...] = ()
    streams: bool = False
    has_loop: bool = False
    begins_small: bool = False
    is_awaited: bool = False
    hides_splits: bool = False
    had_gpus: bool = False
    task_bytes_max: int = 0
    identify_code: Callable[[SplitInput], str] | None = None
    list_keys: Callable[[SplitInput, CachePlan], Mapping[str, bool]] | None = None
    item_options: Options | None = None
    groups_parts: bool = False
    has_spare_stage: bool = False


def submit(
    session: Session,
    job: Job,
    sources: Sequence[AnyInput | SampleInput],
    slots: int,
    loads: Mapping[Member, float] | None = None,
    stages: PipelineStages | None = None,
) -> SubmittedJob:
    """Submit a job.

    Args:
        sources: the job's inputs, which are mapped in order.
        slots: the number of worker slots in the cluster, which determines the split size.
        loads: the approximate number of bytes that each node stores, if known. Used to choose
            the nodes for the input blocks.
        stages: for a pipeline, its stages, which specify how the sources are read.

    Raises:
        UserCodeError, InputError: the functions or the data cannot be used; nothing has run.
        ConfigError: no node has a package that the job needs, or the nodes' packages differ and
            the job's options forbid that.
        ClusterError: the cluster does not respond, or did not accept the job.
    """
    session.check_usable()
    check_placement(session, job.options)
    if not session.is_embedded:
        from map_reduce.client.cluster import health_notice

        health_notice.report_new_problems(session)
    lookup = None
    if job.options.caching is not None:
        from map_reduce.client.cache import jobs as cached_jobs

        lookup = cached_jobs.open_lookup(session, job)
    if any(has_many_splits(source, session.cluster.items_per_chunk) for source in sources):
        # Start the workers now, so that their startup overlaps with pickling the functions.
        session.expect_work()
    chained = any(isinstance(source, RingInput) for source in sources)
    sent = job
    converters = collect_converters(sources)
    if job.options.seed is not None:
        from map_reduce.client.inputs import seeding

        converters = seeding.seed_readers(converters, sources, job.options.seed)
        if not stages:
            sent = seeding.seed_job(job, sources)
    submission = session.with_retries(
        lambda: _Submission(session, sent, loads or {}, chained, converters)
    )
    with submission.rollback_on_failure():
        avoided = submission.check_packages(job if stages is None else stages.work)
        functions = submission.ship_functions()
        check = FunctionCheck(session, submission.job_id, functions, job.options, avoided)
        if stages is None:
            numbered = needs_line_numbers(sent, without_buffers(submission.pickled))
        else:
            numbered = stages.numbered or uses_origins(job, without_buffers(submission.pickled))

        is_cached = lookup is not None
        splitter = InputSplitter(
            session,
            slots,
            submission.put_input,
            partial(submission.pending.start_check, check.run),
            numbered=numbered,
            stable=is_cached,
            counter=check,
            is_awaited=stages is not None and stages.is_awaited,
            hides_splits=stages is not None and stages.hides_splits,
            task_bytes_max=stages.task_bytes_max if stages else 0,
        )
        keep_sample = job.sort and not is_cached
        sources = [splitter.prepare(source, keep_sample=keep_sample) for source in sources]
        split_input = splitter.split(sources)
        submission.pending.flush()
        check.avoid(submission.check_readers(split_input))

        if stages is not None:
            plan = StagePlan(
                stages.stages,
                split_input.ends,
                slots,
                stages.is_hidden,
                splits_max_for(slots),
                source_names=stages.source_names,
                streams=stages.streams,
                has_loop=stages.has_loop,
                begins_small=stages.begins_small,
                had_gpus=stages.had_gpus,
                task_bytes_max=stages.task_bytes_max,
                groups_parts=stages.groups_parts,
                has_spare_stage=stages.has_spare_stage,
            )
            if session.is_embedded and any(s.calls and s.calls.cache_key for s in stages.stages):
                # Imported lazily, because few jobs make calls.
                from map_reduce.client.jobs import sigterm

                sigterm.save_call_results_on_sigterm(session)
            if stages.identify_code is not None:
                code = stages.identify_code(split_input)
                list_keys = partial(stages.list_keys, split_input) if stages.list_keys else None
                submission.await_equal_jobs(code, split_input, list_keys, stages.stages)
            cache = None
            if stages.plan_cache is not None:
                cache = stages.plan_cache(
                    split_input,
                    submission.job_id,
                    submission.put_input,
                    submission.put_dataset_block,
                )
            # The hidden stages of a job with call limits cache their own calls.
            if not isinstance(stages.work, Job):
                options = stages.item_options or job.options
                submission.plan_items(stages.work, sources, options, cache)
            return submission.submit(functions, split_input, partitions=1, plan=plan, cache=cache)

        if lookup is not None:
            from map_reduce.client.cache import changed_input, unknown_inputs

            use = cached_jobs.look_up_job(lookup, job, sources, split_input)
            feed = use.feeds[0].feed
            list_keys = partial(_list_job_keys, use.feeds[0])
            if submission.await_equal_jobs(feed.fingerprint.digest.hex(), split_input, list_keys):
                use = lookup.look_up([feed])
            unknown_inputs.warn_about_job_input(split_input, per_item=lookup.cache.per_item)
            cached_jobs.record_run(lookup, job, use, submission.job_id)
            # Sort in one partition, because sampling the key ranges would map some records again.
            partitions = (
                1 if job.sort or _needs_single_reducer(job) else use.count_partitions(slots)
            )
            cache = cached_jobs.plan_job(job, use)
            submission.plan_items(job, sources, job.options, cache)
            submitted = submission.submit(functions, split_input, partitions, cache=cache)
            can_gain = not (lookup.cache.per_item or is_ready_made(job.map))
            suggests_per_item = can_gain and changed_input.repeats_changed_input(use.feeds)
            return submitted._replace(suggests_per_item=suggests_per_item)

        partitions = _count_partitions(job, split_input, slots)
        bounds = b""
        # Sort in one partition if sampling would call the converters in this process, or would map
        # some records twice in inline mode.
        if job.sort and (converters or session.inline is not None):
            partitions = 1
        if job.sort and partitions > 1:
            from map_reduce.client.inputs.sampling import key_ranges

            count = partial(splitter.count_lines, split_input.readers)
            sample = submission.store_large_splits(key_ranges.sample_for_sorting(sources, count))
            submission.pending.flush()
            if place_gpu_functions(make_task_rules(job.options), session, job).needs_gpu_node:
                check.avoid_nodes_without_gpus()
            ranges = check.find_key_ranges(sample, partitions)
            partitions = ranges.bounds + 1
            bounds = ranges.pickled

        return submission.submit(functions, split_input, partitions, bounds)


def submit_dataset(
    session: Session,
    job: Job,
    source: ItemInput | FileInput,
    slots: int,
    loads: Mapping[Member, float] | None = None,
) -> tuple[SubmittedJob, RingInput]:
    """Store an input as a dataset that other jobs can read.

    The dataset is owned by ``job``, which has no input, and lives as long as that job. If the job
    has the cache enabled, the input is split as for a cached job. Raises the same exceptions as
    :func:`submit`.
    """
    session.check_usable()
    submission = session.with_retries(lambda: _Submission(session, job, loads or {}))
    with submission.rollback_on_failure():
        put = submission.put_dataset_block
        is_cached = bool(job.options.cache)
        stored = InputSplitter(session, slots, put, lambda: None, stable=is_cached).store(source)
        submission.dataset_splits = stored.splits
        submitted = submission.submit(
            submission.ship_functions(), SplitInput((), (), 0), partitions=1
        )
        return submitted, RingInput(submission.dataset_splits, stored.contents)


def _list_job_keys(found: FeedLookupResult, earlier: CachePlan) -> Mapping[str, bool]:
    """Return the keys that a job without stages reads. They do not depend on the earlier job."""
    from map_reduce.client.jobs.reusable_work import list_map_keys

    return dict.fromkeys(list_map_keys(found.cached, found.feed.combining.accepted), True)


def _needs_single_reducer(job: Job) -> bool:
    return isinstance(job.reduce, PerTask) and job.reduce.alone


def _count_partitions(job: Job, split_input: SplitInput, slots: int) -> int:
    splits = len(split_input.splits)
    if _needs_single_reducer(job):
        return 1
    # More than one partition would require a sample of the keys.
    if job.sort and splits == 1:
        return 1
    return partitions_for(splits, slots, split_input.input_bytes)


class _Submission:
    """Stores a job's data under the job's id, and then stores its specification.

    Attributes:
        job_id: the job's id, which changes if the job has to be resubmitted.
        pickled: the job's pickled functions.
        pending: the input blocks that have not been stored yet.
        dataset_splits: the splits of the dataset that the job owns, if any.
    """

    def __init__(
        self,
        session: Session,
        job: Job,
        loads: Mapping[Member, float],
        chained: bool = False,
        converters: Converters | None = None,
    ) -> None:
        self._session = session
        self._job = job
        self._work: Job | PipelinePlan = job
        self._used = UsedModules()
        self._avoided: frozenset[Member] = frozenset()
        if session.inline is None:
            self.pickled = pickle_functions(
                job,
                private=session.is_private,
                chained=chained,
                used=self._used,
                converters=converters,
            )
        else:
            self._lent = session.inline.register_functions(
                gather_functions(job, converters), job.options.caching
            )
            self.pickled = self._lent.token
        self._secrets = find_embedded_secrets(self.pickled, session.is_private)
        self._imports = self._modules = b""
        self._user = session.certificate_name or user_name()
        self._work_key = ""
        self._item_cache: ItemCachePlan | None = None
        self._certificate = self._create_certificate(session.last_members or session.members())
        self.job_id = self._certificate.name
        self._block_numbers = itertools.count()
        self._placement = BlockPlacement(loads, loads)
        self.pending = PendingBlocks(session)
        self._has_stored = False
        # The node that has accepted the job.
        self._owner: Member | None = None
        self.dataset_splits: tuple[Split, ...] | None = None

    def _create_certificate(self, nodes: Sequence[Member]) -> Birth:
        """Create a birth certificate, which names the initial members of the job's record.

        The members are chosen from the list of all nodes, because a lookup might not return all of
        them.
        """
        nonce = os.urandom(NONCE_BYTES)
        position = identifier_of(nonce.hex())
        nearest = sorted(nodes, key=lambda node: distance(position, node.identifier))
        members = self._session.records.choose_odd_members(nearest)
        starter = min(nearest, key=lambda node: self._session.peers.is_silent(node.address))
        return Birth(self._session.blocks.digest_of(self.pickled), nonce, members, starter)

    def check_packages(self, work: Job | PipelinePlan) -> frozenset[Member]:
        """Record the job's packages, check them on each node, and return the nodes to avoid."""
        self._work = work
        options = self._job.options
        has_limits = bool(options.memory_mb_max or options.timeout_s)
        self._imports, self._modules = describe_imports(
            self._session, self.pickled, self._used, work, has_limits=has_limits
        )
        if self._session.is_embedded:
            # A cached job might need no workers, and limited workers import packages themselves.
            if not (options.caching or options.workers_per_node or options.gpus_per_worker):
                self._session.expect_imports(self._imports)
            return self._avoided
        from map_reduce.client.checks.required_modules import list_job_modules

        policy = self._job.options.on_package_mismatch
        self._require(
            [*list_job_modules(work, UsedModules() if policy == "ignore" else self._used)]
        )
        if packages := self._used.installed:
            from map_reduce.client.checks import package_check

            self._add_avoided_nodes(package_check.check_packages(self._session, packages, policy))
        return self._avoided

    def check_readers(self, split_input: SplitInput) -> frozenset[Member]:
        """Check for the packages needed to read the input, and return the nodes to avoid."""
        if not self._session.is_embedded:
            from map_reduce.client.checks.required_modules import list_input_modules

            self._require([*list_input_modules(split_input.splits)])
        return self._avoided

    def _require(self, needs: Sequence[NeededModule]) -> None:
        if needs:
            from map_reduce.client.checks import package_check

            self._add_avoided_nodes(package_check.require_modules(self._session, needs))

    def _add_avoided_nodes(self, nodes: frozenset[Member]) -> None:
        """Add ``nodes`` to the avoided nodes, unless that would exclude the whole cluster."""
        if not (self._avoided | nodes).issuperset(self._session.last_members):
            self._avoided |= nodes

    def store_large_splits(self, sample: tuple[Split, ...]) -> tuple[Split, ...]:
        """Store a sample's large splits as blocks, so that the returned splits fit in a message."""
        bytes_max = SPEC_INLINE_BYTES_MAX // max(1, len(sample))
        return tuple(
            split.in_block(self.put_input(split.data))
            if isinstance(split, InlineItems) and len(split.data) > bytes_max
            else store_inline_pieces(split, self.put_input, bytes_max)
            for split in sample
        )

    def await_equal_jobs(
        self,
        code: str,
        split_input: SplitInput,
        list_keys: ListKeys | None,
        stages: Sequence[Stage] = (),
    ) -> bool:
        """Wait for reusable work that earlier scripts left running. Return whether there was any.

        Args:
            code: a digest of the job's cached code, or "" if the job must not wait.
        """
        digests = [content.digest for content in split_input.contents if content is not None]
        is_known = digests and len(digests) == len(split_input.splits)
        if self._session.is_embedded or not (code and is_known):
            return False
        # Imported lazily, because few jobs need it.
        from map_reduce.client.jobs import duplicate_jobs

        self._work_key = derive_key(self._user, code, repr(self._job.options.seed), *digests)
        earlier = duplicate_jobs.EarlierJobs(self._session, stages, list_keys)
        if _may_wait.get() is False:
            duplicate_jobs.warn_of_equal_jobs(self._session, self._work_key, earlier)
            return False
        return duplicate_jobs.await_equal_jobs(self._session, self._work_key, self.job_id, earlier)

    def plan_items(
        self,
        work: Job | PipelinePlan,
        sources: Sequence[object],
        options: Options,
        cache: CachePlan | None,
    ) -> None:
        """Choose the functions that are cached by item."""
        has_fused = not isinstance(work, Job) and any(one.fused_calls for one in work.stages)
        if options.caching is None or not (options.caching.per_item or has_fused):
            return
        # Imported lazily, because few jobs need it.
        from map_reduce.client.cache.item_steps import plan_item_cache
        from map_reduce.client.cache.lookup import CacheLookup

        lookup = CacheLookup(self._session, self._job.name, options)
        registry = self._certificate.first
        assert registry is not None
        self._item_cache = plan_item_cache(lookup, work, sources, cache, self.job_id, registry)

    def submit(
        self,
        functions: Functions,
        split_input: SplitInput,
        partitions: int,
        bounds: bytes = b"",
        plan: StagePlan | None = None,
        cache: CachePlan | None = None,
    ) -> SubmittedJob:
        """Store the specification, and wait until the cluster has accepted the job."""
        splits, readers, input_bytes, *_ = split_input
        are_readers_avoided = bool(readers) and self._avoided.issuperset(readers)
        avoided = () if are_readers_avoided else tuple(sorted(self._avoided))
        self.pending.flush()
        rules = make_task_rules(self._job.options, avoided, is_inline=bool(self._session.inline))
        if cache is not None:
            rules = msgspec.structs.replace(rules, files=cache.files)
        rules = place_gpu_functions(rules, self._session, self._work)
        if rules.gpus_per_worker and plan is not None and plan.has_loop:
            # Imported lazily, because few runs use GPUs.
            from map_reduce.client.jobs.gpu_groups import CURRENT_THREAD

            rules = msgspec.structs.replace(rules, gpu_group=CURRENT_THREAD.gpu_group.choose_name())
        has_spare_partition = partitions < PARTITIONS_MAX
        shares = plan is None and has_spare_partition and shares_small_shuffle(self._job, splits)
        has_order = shares and len(splits) == 1 and partitions > 1 and not self._job.sort
        spec = JobSpec(
            job_id=self.job_id,
            birth=self._certificate.encode(),
            name=self._job.name,
            functions=functions,
            combines=self._job.combine is not None,
            splits=splits,
            partitions=partitions + has_order,
            readers=tuple(member.address for member in readers),
            input_bytes=input_bytes,
            python=PYTHON,
            submitted_at_s=time.time(),
            rules=msgspec.structs.replace(
                rules,
                item_cache=self._item_cache,
                shares_small_shuffle=shares,
                has_order_partition=has_order,
            ),
            bounds=bounds,
            plan=plan,
            cache=cache,
            owner=self._user,
            title=make_title(self._job.name, splits, plan.source_names if plan else ()),
            warnings=get_collected_warnings(),
            dataset=self.dataset_splits,
            input_ends=() if plan or self._job.options.seed is None else split_input.ends,
            uploaded_bytes=self.pending.uploaded_bytes,
            work_key=self._work_key,
            protocol=PROTOCOL_NUMBER,
        )
        evictions = None
        if cache is not None:
            # Imported lazily, because few jobs need it.
            from map_reduce.client.cache.evictions import EvictionWatch

            evictions = EvictionWatch(self._session.cache, self._session)
            evictions.check()
        for retry in range(SUBMISSIONS_MAX):
            if retry:
                spec = self._with_new_id(spec)
                self.pending.flush()
            data = msgspec.msgpack.encode(spec)
            if len(data) > SPEC_BYTES_MAX:
                raise InputError(
                    f"the list of the job's {len(splits)} files and splits takes {len(data)} "
                    f"bytes; the limit is {SPEC_BYTES_MAX}. Pass fewer, larger files, or run "
                    "several jobs"
                )
            self._has_stored = True
            self._owner = None
            if self._session.inline is not None:
                self._session.inline.keep(self.job_id, self._lent)
            name = names.specification(self.job_id)
            self._session.blocks.put(name, data, self._record_owner, begins=self._certificate.first)
            if await_acceptance(self._session, self._certificate, self._owner):
                if self._work_key:
                    from map_reduce.client.jobs import duplicate_jobs

                    duplicate_jobs.claim_job(self._session, self._work_key, self.job_id)
                return SubmittedJob(self.job_id, self._owner, evictions=evictions)
        raise ClusterError(
            f"the job was submitted {SUBMISSIONS_MAX} times, and each time most of the nodes "
            "for its record failed before it began; submit it again when the cluster is stable"
        )

    def _with_new_id(self, spec: JobSpec) -> JobSpec:
        """Return the specification under a new job id, copying the data stored under the old id."""
        old_id = self.job_id
        try:
            self._session.records.forget_replicas()
            self._certificate = self._session.with_retries(
                lambda: self._create_certificate(self._session.members())
            )
            self.job_id = self._certificate.name
            self._block_numbers = itertools.count()
            log.warning("job %s was resubmitted as job %s", old_id, self.job_id)
            if spec.dataset:
                self.dataset_splits = self._copy_blocks(
                    spec.dataset, old_id, self.put_dataset_block
                )
            return msgspec.structs.replace(
                spec,
                job_id=self.job_id,
                birth=self._certificate.encode(),
                functions=self.ship_functions(),
                splits=self._copy_blocks(spec.splits, old_id, self.put_input),
                dataset=self.dataset_splits,
                cache=None if spec.cache is None else self._copy_reused_stages(spec.cache),
            )
        finally:
            self._session.end_claim(old_id)
            self._release(old_id)

    def _copy_blocks(
        self, splits: tuple[Split, ...], old_id: str, put: Callable[[bytes], BlockRef]
    ) -> tuple[Split, ...]:
        """Copy the blocks of job ``old_id`` to this job, and return the updated splits."""

        def copy(chunk: bytes | BlockRef) -> bytes | BlockRef:
            if isinstance(chunk, BlockRef) and names.get_job_id(chunk.name) == old_id:
                return put(self._session.blocks.get(chunk))
            return chunk

        copies = []
        for split in splits:
            if (block := get_split_block(split)) is not None:
                split = msgspec.structs.replace(split, ref=copy(block))
            elif isinstance(split, PartItems):
                split = msgspec.structs.replace(split, pieces=tuple(map(copy, split.pieces)))
            copies.append(split)
        return tuple(copies)

    def _copy_reused_stages(self, cache: CachePlan) -> CachePlan:
        """Copy the outputs of reused stages to this job, and return the updated cache plan."""

        def copy(block: BlockRef) -> BlockRef:
            return self.put_input(self._session.blocks.get(block))

        def copy_bad_records(stored: StoredStage) -> StoredStage:
            data = map(self._session.blocks.get, stored.tally.bad_blocks)
            blocks = tuple(map(self.put_dataset_block, data))
            tally = msgspec.structs.replace(stored.tally, bad_blocks=blocks)
            return msgspec.structs.replace(stored, tally=tally)

        stages = (
            msgspec.structs.replace(
                stage,
                stored=None if stage.stored is None else copy_bad_records(stage.stored),
                blocks=tuple(map(copy, stage.blocks)),
                sample=None if stage.sample is None else copy(stage.sample),
            )
            for stage in cache.stages
        )
        return msgspec.structs.replace(cache, stages=tuple(stages))

    def put_input(self, data: bytes) -> BlockRef:
        return self._put(data, names.input_block)

    def put_dataset_block(self, data: bytes) -> BlockRef:
        return self._put(data, names.dataset_block)

    def _put(self, data: bytes, block_name: Callable[[str, int, int], str]) -> BlockRef:
        self._has_stored = True
        number = next(self._block_numbers)
        choices = [block_name(self.job_id, number, choice) for choice in range(CHOICES)]
        compressed = compress(data) if self._session.compresses else None
        stored = compressed or data
        ref = self.pending.put(self._placement.choose(choices, len(stored)), stored)
        return msgspec.structs.replace(ref, plain_bytes=len(data)) if compressed else ref

    def _record_owner(self, ref: BlockRef, owner: Member) -> None:
        """Record which node will start the job, while the specification is still being replicated.

        An embedded node is told explicitly to start the job. If that request fails, the job still
        counts as submitted.
        """
        if not self._session.is_embedded:
            self._owner = owner
            return
        try:
            self._session.peers.request(owner.address, SubmitJob(self.job_id, ref), Done)
        except ClusterError as error:
            log.info(
                "job %s: the nodes that store its specification will start it: %s",
                self.job_id,
                error,
            )
        else:
            self._owner = owner

    @contextlib.contextmanager
    def rollback_on_failure(self) -> Iterator[None]:
        """Delete the stored data if the submission fails.

        If the function check has failed too, its error takes precedence.
        """
        try:
            yield
        # Catch BaseException to clean up after Ctrl-C as well as errors in the user's iterator.
        except BaseException as error:
            self._session.end_claim(self.job_id)
            try:
                if isinstance(error, Exception):
                    self.pending.await_check()
            finally:
                if self._has_stored:
                    self._release(self.job_id)
            raise

    def _release(self, job_id: str) -> None:
        # Nodes that are unreachable now delete the data on their own later.
        with contextlib.suppress(ClusterError):
            JobPoller(self._session, job_id, None).send(ReleaseJob(job_id))

    def ship_functions(self) -> Functions:
        """Return the functions for the specification: inline if small, otherwise in a block."""
        pickled = self.pickled
        digest = self._certificate.about
        if len(pickled) <= SPEC_INLINE_BYTES_MAX:
            return Functions(pickled, None, digest, self._imports, self._secrets, self._modules)
        self._has_stored = True
        ref = BlockRef(names.functions(self.job_id), len(pickled), digest)
        self.pending.store_functions(ref, pickled)
        return Functions(b"", ref, digest, self._imports, self._secrets, self._modules)
