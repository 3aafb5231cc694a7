"""Submits an ordinary job whose map function has rate or concurrency limits.

The job runs as stages that are hidden from the user (``execution/pipeline/job_stages.py``).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from msgspec.structs import replace

from map_reduce.calls import CallPolicy
from map_reduce.client.inputs import seeding
from map_reduce.client.inputs.files.line_numbers import uses_key
from map_reduce.client.inputs.splitter import SplitInput
from map_reduce.client.jobs.submission import PipelineStages, SubmittedJob, submit
from map_reduce.errors import FunctionError
from map_reduce.execution.pipeline.job_stages import CALL_STAGE, STORE_STAGE, JobProgram
from map_reduce.job import Job
from map_reduce.messages import CachePlan, Stage, StageInput
from map_reduce.messages.calls import CallLimits
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session
from map_reduce.shipping.functions import functions_of, mark_sums, pickle_functions

if TYPE_CHECKING:
    from map_reduce.client.cache import call_keys as cached_calls
    from map_reduce.client.cache.lookup import CacheLookup
    from map_reduce.execution.seeding.seeders import SeededMap


def submit_in_stages(
    session: Session,
    job: Job,
    sources: Sequence[Any],
    slots: int,
    loads: Mapping[Member, float],
    records_max: int | None = None,
) -> SubmittedJob:
    """Submit a job like :func:`submit`. ``records_max`` limits the number of records per split."""
    policy = job.call_policy
    assert policy is not None
    sent = job if job.options.seed is None else seeding.seed_job(job, sources)
    functions = mark_sums(functions_of(sent))
    program = JobProgram(
        job.map,
        policy.retry,
        functions[1:],
        passes_keys=uses_key(job.map),
        records_max=records_max,
    )
    if sent.map is not job.map:
        program.seeded = cast("SeededMap", sent.map)
    limits = CallLimits(policy.concurrency, policy.rate_per_s, calls_max=policy.calls_max)
    plan_cache = None
    code = ""
    if job.options.caching is not None:
        from map_reduce.client.cache import call_keys as cached_calls
        from map_reduce.client.cache.call_files import choose_file_rules
        from map_reduce.client.cache.jobs import open_lookup

        lookup = open_lookup(session, job)
        calls = cached_calls.describe_calls(CALL_STAGE, job.map, lookup)
        limits = replace(limits, cache_key=calls.key, files=choose_file_rules(lookup, policy))
        plan_cache = partial(_plan_cache, lookup, calls, job.map, policy)
        code = "" if policy.calls_max == 0 else calls.key
    samples = (CALL_STAGE,) if job.sort else ()
    stages = (
        Stage(
            "read",
            tuple(StageInput(source=number) for number in range(len(sources))),
            keeps_origins=True,
            records_at_a_time=1 if records_max is None else 0,
        ),
        Stage("map", (StageInput(STORE_STAGE),), keeps_origins=True, calls=limits),
        Stage("reduce", (StageInput(CALL_STAGE),), is_map_only=False, samples=samples),
    )
    # This reduce function is used only to replay failed calls. The partial hides its type, because
    # the map function would be wrapped if the job had a built-in reducer.
    staged = Job(program, partial(functions.reduce), None, job.name, job.options)
    hidden = PipelineStages(
        stages,
        numbered=True,
        work=job,
        plan_cache=plan_cache,
        is_hidden=True,
        identify_code=lambda split_input: code,
    )
    try:
        return submit(session, staged, sources, slots, loads, hidden)
    except FunctionError:
        # If one of the user's functions is unpicklable, this raises an error that names it.
        pickle_functions(job)
        raise


def _plan_cache(
    lookup: CacheLookup,
    calls: cached_calls.CachedCalls,
    function: Any,
    policy: CallPolicy,
    split_input: SplitInput,
    job_id: str,
    *stores: object,
) -> CachePlan:
    """Return the cache plan of a staged job.

    Only call results are cached, because the other stages do not run the user's map function.
    """
    from map_reduce.client.cache.call_files import check_shared_files
    from map_reduce.client.cache.old_calls import check_old_calls

    check_old_calls(lookup, calls, function, policy, "the map function", job_id)
    check_shared_files(lookup, calls.key, policy, "the map function")
    lookup.record_run(lookup.look_up([]), job_id, [calls.code])
    tokens = {token for content in filter(None, split_input.contents) for token in content.tokens}
    change = calls.describe_change(lookup.store, lookup.job_name)
    calls.warn_if_results_not_reused(lookup.store, lookup.job_name)
    calls.record_run(lookup.store, lookup.job_name, job_id)
    return CachePlan((), tuple(sorted({*tokens, *calls.fingerprint.tokens})), change)
