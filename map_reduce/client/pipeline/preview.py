"""Fetches the first items of a pipeline, reading little more of its input than necessary.

Splitting a whole input can take minutes, because its lines must be counted or its items stored. A
plan that makes a single pass over its sources therefore runs in *rounds*. Each round is a small job
over the next chunks of a source, with more chunks than the previous round. Each task stops when it
has enough items.

Calls with limits or retries cost time or money, so the stages around them also run in rounds. Each
stage requests as few items as possible from the previous one, and these items pass through the
script's process.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import islice
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from map_reduce.client.cache.item_runs import JobSeries
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.inference.notices import describe_detected_settings, report_findings
from map_reduce.client.inputs.items.chunking import item_chunks
from map_reduce.client.inputs.kinds import (
    AnyInput,
    Converters,
    FileInput,
    ItemInput,
    collect_converters,
)
from map_reduce.client.inputs.sampling.costs import SampleInput
from map_reduce.client.jobs.job_control import EarlierJob, JobControl
from map_reduce.client.pipeline.detected_formats import detect_feed_format
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.client.pipeline.planning.flows import find_head
from map_reduce.client.pipeline.planning.frames import with_record_batches
from map_reduce.client.pipeline.planning.planner import PlanWithSources
from map_reduce.client.pipeline.runner import PipelineRunner, name_plan
from map_reduce.client.pipeline.sources import PipelineSource
from map_reduce.client.reporting.job_warnings import list_warnings
from map_reduce.execution.batches import NO_ORIGIN_UNIT
from map_reduce.job import Options, Skip
from map_reduce.messages import PartItems, Split, StageInput, Tally, UnreadFile, UnreadFiles
from map_reduce.plan.plan import (
    CallItems,
    Feed,
    FlatMapItems,
    MapBatches,
    PipelinePlan,
    PlannedStage,
    StoreItems,
    keep_batch,
)
from map_reduce.scheduling.jobs.tally import JobTally
from map_reduce.shipping.items import pickle_items
from map_reduce.util.user_warnings import warn

CHUNK_BYTES = 1 << 20
"""Size of the chunks in which a preview reads a file."""

ROUND_CHUNKS_MAX = 64
"""Maximum number of chunks per round. The script holds all of a round's chunks in memory."""

ROUND_GROWTH = 4


def take_first(
    runner: PipelineRunner,
    planned: PlanWithSources,
    options: Options,
    count: int,
    start: Callable[[PlanWithSources], PipelineHandle[Any]],
    finished: list[EarlierJob] | None = None,
) -> list[Any]:
    """Run a plan whose output is limited to ``count`` items, and return those items.

    Args:
        start: a function that starts the plan, used if the plan runs as a single job.
        finished: a list to which the jobs that ran are appended, if the items feed a later job.
    """
    stages = planned.plan.stages
    head = find_head(stages)
    if head is None:
        handle = start(planned)
        handle._hide_summary()
        if finished is not None:
            handle.wait()
            finished.append(handle._as_earlier_job())
        return _first_items(handle, count)
    with ExitStack() as cleanup:
        preview = _Preview(runner, planned, options, keeps_jobs=finished is not None)
        cleanup.callback(preview.close)
        if head:
            whole = (*stages[: head - 1], replace(stages[head - 1], later=None))
            handle = runner.start(planned._replace(plan=PipelinePlan(whole)), options)
            cleanup.callback(handle.release)
            preview.set_head(head, handle)
        items = preview.first(len(stages), count)
        preview.warn_of_skipped(has_items=bool(items))
        if finished is not None:
            finished += [*planned.earlier_jobs, *preview.list_jobs()]
        return items


class _Round(NamedTuple):
    """The input chunks of one round. ``source`` is None if they come from an earlier stage."""

    feed: Feed
    pieces: tuple[Any, ...]
    source: PipelineSource | None = None
    converters: Converters | None = None


class _Preview:
    """Lazily computes the first items of each stage.

    The items of a stage that keeps origins are (origin, item) pairs.
    """

    def __init__(
        self,
        runner: PipelineRunner,
        planned: PlanWithSources,
        options: Options,
        *,
        keeps_jobs: bool,
    ) -> None:
        if options.skip is not None and options.skip.share is not None:
            # A limit on the fraction of bad records cannot be enforced, because a preview does not
            # see the whole input.
            options = replace(options, on_bad_record=Skip(share=1.0))
        self._runner = runner
        self._series = JobSeries()
        self._options = options
        self._sources = cast("Sequence[PipelineSource]", planned.sources)
        self._stages = dict(enumerate(planned.plan.stages, 1))
        self._known: dict[int, list[Any]] = {number: [] for number in self._stages}
        self._wanted: dict[int, int] = {}
        self._tallies: dict[tuple[int, int], tuple[str, Tally]] = {}  # keyed by (stage, round)
        self._keeps_jobs = keeps_jobs
        self._jobs: dict[tuple[int, int], EarlierJob] = {}
        self._rest = {number: self._iter_stage_items(number) for number in self._stages}

    def set_head(self, number: int, handle: PipelineHandle[Any]) -> None:
        """Take the items of stage ``number`` from a job that has run that stage in full."""
        self._finish_round(number, 0, handle)
        self._rest[number] = handle.stream()

    def _finish_round(self, stage: int, index: int, handle: JobControl) -> None:
        """Wait for a round's job and record its tally, replacing any from a previous attempt."""
        handle._hide_summary()
        self._tallies[stage, index] = handle.id, handle._wait_and_get_tally()
        if self._keeps_jobs:
            self._jobs[stage, index] = handle._as_earlier_job()

    def list_jobs(self) -> list[EarlierJob]:
        """Return the latest job of each round, ordered by stage and round."""
        return [self._jobs[key] for key in sorted(self._jobs)]

    def warn_of_skipped(self, *, has_items: bool) -> None:
        """Warn once about records skipped in any round, naming the first job that skipped some."""
        total = JobTally()
        job_id = ""
        for (stage, number), (id_, tally) in sorted(self._tallies.items()):
            total.add("map", (stage, number), replace(tally, warnings=()))
            job_id = job_id or (id_ if total.skipped else "")
        losses = {tally.total_loss for _, tally in self._tallies.values()}
        if has_items:
            loss = ""
        elif len(losses) == 1:
            loss = losses.pop()
        else:
            loss = "items"
        tally = replace(total.shown(), total_loss=loss)
        for subject, text in list_warnings(job_id, tally, self._runner.session.flags):
            warn(text, subject=subject)

    def close(self) -> None:
        """Drop the unfinished readers, so that the writer of an input pipe does not block."""
        self._rest.clear()

    def first(self, number: int, count: int) -> list[Any]:
        """Return the first items of a stage."""
        known = self._known[number]
        self._wanted[number] = count
        for item in islice(self._rest[number], max(0, count - len(known))):
            # Append each item immediately, because the size of the next round depends on how many
            # are still missing.
            known.append(item)
        return known[:count]

    def _count_missing(self, number: int) -> int:
        return self._wanted[number] - len(self._known[number])

    def _iter_stage_items(self, number: int) -> Iterator[Any]:
        """Yield a stage's items, running rounds as needed.

        A round without calls stops as soon as it has the missing items, and is repeated if more are
        requested later. A round with calls is never repeated.
        """
        stage = self._stages[number]
        if stage.call is not None and stage.call.policy.dedupe:
            yield from self._call_once(number, stage.call)
            return
        for index, round_ in enumerate(self._list_rounds(number)):
            yielded: list[Any] = []
            items: list[Any] = []
            while True:
                limit = None if stage.call else len(items) + self._count_missing(number)
                handle = self._submit(stage, round_, limit)
                self._finish_round(number, index, handle)
                if stage.call is not None:
                    stage = _with_spent_calls(stage, handle)
                items = _first_items(handle, limit)
                new = items
                if yielded:
                    # Imported lazily, because few previews repeat a round.
                    from map_reduce.client.pipeline.repeated_rounds import list_new_items

                    new = list_new_items(stage, yielded, items)
                yielded += new
                yield from new
                if len(items) != limit:
                    break
            _, tally = self._tallies[number, index]
            self._options = _with_remaining_skips(self._options, JobTally(tally).skipped)

    def _call_once(self, number: int, call: CallItems) -> Iterator[Any]:
        """Yield the items of a stage with ``dedupe``. Each round makes calls only for new items."""
        from map_reduce.client.pipeline.planning.dedupe import call_once, take_call_results
        from map_reduce.execution.pipeline import equal_items

        stage = self._stages[number]
        once = call_once(call)
        size = call.batch_size
        feed = Feed(stage.feeds[0].input, (once,))
        take = equal_items.TakeAnswer(once.step_method)
        calling = replace(stage, feeds=(feed,), output=StoreItems())
        digester = equal_items.make_digester(call.columns)
        call_results: dict[str, bytes | None] = {}
        for taken, origins, items in self._read_upstream_stage(number, feed.input.stage):
            origins = origins or [("", NO_ORIGIN_UNIT, taken + at) for at in range(len(items))]
            digests = [*map(digester, items)]
            requests = []
            repeated = []
            for digest, origin, item in zip(digests, origins, items, strict=True):
                if digest in call_results:
                    repeated.append((digest, origin, item))
                else:
                    call_results[digest] = None
                    first = equal_items.Occurrence(0, digest, origin, item)
                    requests.append(equal_items.make_question(first))
            if requests:
                request_origins, records = map(list, zip(*requests, strict=True))
                if size:
                    batches = (records[at : at + size] for at in range(0, len(records), size))
                    request_origins = []
                    records = [*map(equal_items.join_questions, batches)]
                split = _as_split(taken, request_origins, records)
                handle = self._submit(calling, _Round(feed, (split,)), None)
                self._finish_round(number, 2 * taken, handle)
                calling = _with_spent_calls(calling, handle)
                for response in _first_items(handle, None):
                    call_results.update(equal_items.split_answers(response) if size else [response])
                _, tally = self._tallies[number, 2 * taken]
                self._options = _with_remaining_skips(self._options, JobTally(tally).skipped)
            if failed := [entry for entry in repeated if call_results[entry[0]] is None]:
                # Run a job that turns the duplicates of failed items into bad records, so that
                # they are counted and can be listed.
                records = [equal_items.attach_call_result(item, None) for _, _, item in failed]
                split = _as_split(taken, [origin for _, origin, _ in failed], records)
                copies = Feed(feed.input, (take_call_results(once),))
                handle = self._submit(
                    replace(calling, feeds=(copies,)), _Round(copies, (split,)), None
                )
                self._finish_round(number, 2 * taken + 1, handle)
                self._options = _with_remaining_skips(self._options, handle.skipped_total)
                handle.release()
            keeps_origins = stage.describe_for_master().keeps_origins
            for digest, origin, item in zip(digests, origins, items, strict=True):
                if (result := call_results[digest]) is not None or stage.has_default:
                    outputs = take(
                        equal_items.attach_call_result(item, result), call.rule, result is None
                    )
                    yield from ((origin, output) if keeps_origins else output for output in outputs)

    def _list_rounds(self, number: int) -> Iterator[_Round]:
        stage = self._stages[number]
        for feed in stage.feeds:
            if feed.input.stage:
                parts = self._read_upstream_stage(number, feed.input.stage)
                yield from (_Round(feed, (_as_split(*part),)) for part in parts)
            else:
                source = self._sources[feed.input.source]
                data = source.describe_beginning(self._options.skip is not None)
                feed, data = with_record_batches(
                    *detect_feed_format(self._runner.session, feed, data)
                )
                for pieces in _iter_growing_batches(_read_chunks(data, stage.batch_size)):
                    if isinstance(data, FileInput) and data.pipes:
                        # Pipes were not sampled in advance, so report their detected format now.
                        self._report_guesses(pieces)
                    yield _Round(feed, pieces, source, collect_converters([data]))

    def _report_guesses(self, pieces: tuple[Any, ...]) -> None:
        for piece in pieces:
            if isinstance(piece, text_splits.TextBlock):
                report_findings(
                    self._runner.session, piece.path, describe_detected_settings(piece.format)
                )

    def _read_upstream_stage(
        self, number: int, earlier: int
    ) -> Iterator[tuple[int, list[Any], list[Any]]]:
        """Yield the items of an earlier stage in growing batches, as (offset, origins, items).

        The first batch has the fewest items that might be enough. The list of origins is empty
        unless the earlier stage keeps them.
        """
        stage = self._stages[number]
        has_origins = self._stages[earlier].describe_for_master().keeps_origins
        taken = 0
        while True:
            wanted = max(_estimate_items_needed(stage, self._count_missing(number)), taken // 2)
            if not (items := self.first(earlier, taken + wanted)[taken:]):
                return
            lists = (
                [list(part) for part in zip(*items, strict=True)] if has_origins else [[], items]
            )
            yield taken, lists[0], lists[1]
            taken += len(items)

    def _submit(
        self, stage: PlannedStage, round_: _Round, limit: int | None
    ) -> PipelineHandle[Any]:
        feed, pieces, source, converters = round_
        # For a stage with calls, use the stage's own feed, whose policy counts the calls made so
        # far.
        feed = feed if stage.call is None else stage.feeds[0]
        stages: tuple[PlannedStage, ...] = ()
        options = self._options
        if stage.call is None:
            # Cache only by item, because these tasks stop before the end of their input.
            options = replace(options, cache=False)
        else:
            output = StoreItems(with_origins=True)
            stages = (PlannedStage(f"input of {stage.name}", (Feed(StageInput()),), output),)
        feeds = (Feed(StageInput(len(stages)), feed.operations),)
        last = replace(stage, feeds=feeds, output=replace(stage.output, limit=limit))
        plan = PipelinePlan((*stages, last))
        stored = [] if source is None or source.stored is None else [source.stored]
        name = name_plan(plan, "first items" if source is None else source.name)
        sample = SampleInput(pieces, (), 1.0, "", converters or {})
        with self._series.submitting():
            handle = self._runner.submit(
                plan, [sample], options, name, stored, item_options=self._options
            )
        handle._unread_columns = [name for one in self._sources for name in one.unread]
        return handle


def _as_split(first: int, origins: list[Any], items: list[Any]) -> PartItems:
    return PartItems(pickle_items([origins, items], 0), None, len(items), first, bool(origins))


def _estimate_items_needed(stage: PlannedStage, missing: int) -> int:
    """Estimate how many input items a stage needs at least to produce ``missing`` items."""
    for operation in stage.operations:
        if isinstance(operation, CallItems) and operation.policy.dedupe and operation.batch_size:
            return operation.batch_size
        if isinstance(operation, MapBatches):
            return operation.size if operation.function is keep_batch else missing
        if isinstance(operation, FlatMapItems) or (
            isinstance(operation, CallItems) and operation.method == "flat_map"
        ):
            return 1
    return missing


def _with_spent_calls(stage: PlannedStage, handle: PipelineHandle[Any]) -> PlannedStage:
    """Wait for a round, and return a copy of the stage that counts its calls as spent.

    Spent calls count against ``calls_max``.
    """
    handle.wait()
    call, (feed,) = stage.call, stage.feeds
    assert call is not None
    policy = replace(call.policy, calls_spent=call.policy.calls_spent + handle._calls_charged)
    operations = (replace(op, policy=policy) if op is call else op for op in feed.operations)
    return replace(stage, feeds=(replace(feed, operations=tuple(operations)),))


def _first_items(handle: PipelineHandle[Any], count: int | None) -> list[Any]:
    handle.wait()
    try:
        return list(islice(handle.stream(), count))
    finally:
        handle.release()


def _with_remaining_skips(options: Options, skipped: int) -> Options:
    if options.skip is None or options.skip.up_to is None:
        return options
    return replace(options, on_bad_record=Skip(up_to=options.skip.up_to - skipped))


def _iter_growing_batches(pieces: Iterator[Any]) -> Iterator[tuple[Any, ...]]:
    count = 1
    while chunks := tuple(islice(pieces, count)):
        yield chunks
        count = min(ROUND_GROWTH * count, ROUND_CHUNKS_MAX)


def _read_chunks(data: AnyInput, batch_size: int) -> Iterator[text_splits.TextBlock | Split]:
    """Yield the chunks of an input in order, reading the input lazily."""
    if isinstance(data, ItemInput):
        yield from item_chunks(replace(data, length=None, multiple=batch_size), slots=1)
    elif isinstance(data, FileInput):
        for block in text_splits.read_file_blocks(data, slots=1, block_bytes=CHUNK_BYTES):
            yield UnreadFiles((block,)) if isinstance(block, UnreadFile) else block
    else:
        yield from data.splits
