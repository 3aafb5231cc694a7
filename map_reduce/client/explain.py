"""Reports the cost of a job, in human-readable and machine-readable form.

:class:`JobReport` has the metrics of a job as a whole. :class:`Explanation` has the details of how
the job is split, and how evenly. An explanation is either estimated from a sample before the job
runs, or measured afterwards.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from map_reduce.client.progress import StageInfo, list_stages
from map_reduce.client.reporting.formatting import format_duration, format_size
from map_reduce.client.reporting.stage_table import format_stage_lines
from map_reduce.client.reporting.step_table import (
    SAMPLED_S_MIN,
    StepInfo,
    format_step_lines,
    list_steps,
)
from map_reduce.messages import Figures, JobLine, JobStatus, PastJob, Progress, Spread, Tally
from map_reduce.scheduling.jobs.partitioning import reduce_tasks_max
from map_reduce.scheduling.jobs.stats import count_replica_bytes
from map_reduce.scheduling.jobs.tally import NO_TALLY
from map_reduce.util.plurals import format_count

TIME_FRACTION_HIGH = 0.6
"""Fraction of the workers' time above which an activity gets a performance hint."""

HINT_CPU_S_MIN = 5.0
"""Minimum CPU time of a job for hints about where its time goes."""

PARTITION_SKEW_HIGH = 4.0

SHUFFLE_RATIO_HIGH = 1.0

TASK_SKEW_HIGH = 3.0

STRAGGLER_FRACTION_MIN = 0.75
"""Minimum duration of a reported task, as a fraction of a perfectly balanced map phase."""

STRAGGLER_S_MIN = 1.0

PROFILE_LINES_MAX = 15


class JobReport(msgspec.Struct, frozen=True):
    """Summary metrics of a job's time and data volume.

    Attributes:
        time_s: the number of seconds from submission to completion.
        cpu_s: the CPU time of the worker processes, including reading, grouping and pickling.
        speed_up: the average number of busy processors, ``cpu_s / time_s``.
        user_code_share: the fraction of the workers' time spent in your functions, or None if it
            could not be measured. Built-in functions (``map=zip``) do not count as yours.
        read_bytes: the size of the input read by map tasks.
        shuffled_bytes: the size of the data sent from map tasks to reduce tasks.
        spilled_bytes: the size of the data written to disk because it did not fit in memory.
        stored_bytes: the size of the input, functions and results stored in the cluster, excluding
            replicas.
        replicated_bytes: the size of the additional replicas of that data.
        tasks: the number of map and reduce tasks.
        attempts, repeated: the number of attempts started, and how many of them were not their
            task's first. If the job has had several masters, these are lower bounds, because
            attempts can go unrecorded.
        masters: the number of masters that the job has had.
        reading_share: the fraction of the workers' time spent reading the input and parsing it into
            records, or None if it could not be measured.
        grouping_share: the fraction spent on everything else: grouping, shuffling and writing
            results.
        writing_share: the fraction spent encoding and writing results. It is included in
            ``grouping_share``.
        cache: a description of what the job reused from the cache and why it recomputed the rest,
            or "" if the job does not use the cache.
        records_reused: the number of input records whose output came from the cache.
        calls, calls_retried: the number of calls of functions with a concurrency limit, a rate
            limit or retries, and how many of them were retries. Calls made by lost attempts may be
            missing.
        workers: the number of worker processes in the cluster.
        busy_workers: the number of workers running one of the job's tasks, averaged over
            ``time_s``. A task that is waiting, for example for a service, keeps its worker busy.
    """

    job_id: str
    name: str
    phase: str
    time_s: float
    cpu_s: float
    speed_up: float
    user_code_share: float | None
    read_bytes: int
    shuffled_bytes: int
    spilled_bytes: int
    stored_bytes: int
    replicated_bytes: int
    tasks: int
    attempts: int
    repeated: int
    masters: int
    reading_share: float | None = None
    grouping_share: float | None = None
    cache: str = ""
    records_reused: int = 0
    calls: int = 0
    calls_retried: int = 0
    workers: int = 0
    busy_workers: float = 0.0
    writing_share: float | None = None

    @classmethod
    def of(
        cls, job: JobStatus | JobLine | PastJob, *, replicas: int, time_s: float | None = None
    ) -> JobReport:
        """Build a report from a job's status or history entry.

        Args:
            replicas: the number of copies of each block, if the cluster has enough nodes.
        """
        progress = job.progress
        figures = job.figures
        time_s = progress.elapsed_s if time_s is None else time_s
        tasks_s = figures.map_s.total + figures.reduce_s.total
        file_change = "" if isinstance(job, JobLine) else job.tally.file_change
        return cls(
            job_id=job.job_id,
            name=job.name,
            phase=progress.phase,
            time_s=time_s,
            cpu_s=figures.cpu_s,
            speed_up=figures.cpu_s / time_s if time_s > 0 else 0.0,
            user_code_share=user_code_share(figures),
            read_bytes=figures.input_bytes,
            shuffled_bytes=figures.shuffled_bytes,
            spilled_bytes=figures.spilled_bytes,
            stored_bytes=figures.stored_bytes,
            replicated_bytes=count_replica_bytes(
                figures.stored_bytes, figures.intermediate_bytes, figures.nodes, replicas
            ),
            tasks=progress.map_tasks_total + progress.reduce_tasks_total,
            attempts=figures.attempts,
            repeated=figures.repeated,
            masters=job.epoch,
            reading_share=_library_time_fraction(figures, figures.reading_s),
            grouping_share=_library_time_fraction(figures, figures.grouping_s),
            writing_share=_library_time_fraction(figures, figures.writing_s),
            cache=describe_cache(figures, file_change),
            records_reused=figures.records_reused,
            calls=figures.calls_started,
            calls_retried=figures.calls_retried,
            workers=figures.slots,
            busy_workers=min(figures.slots, tasks_s / time_s) if time_s > 0 else 0.0,
        )

    def __str__(self) -> str:
        """Return the metrics as one line."""
        share_text = _format_time_breakdown(self) or "too short for a time breakdown"
        sizes = ", ".join(
            f"{what} {format_size(size)}"
            for what, size in (
                ("read", self.read_bytes),
                ("shuffled", self.shuffled_bytes),
                ("spilled", self.spilled_bytes),
                ("replicated", self.replicated_bytes),
            )
        )
        repeated = f"{self.repeated:,} rerun" if self.repeated else "no reruns"
        if self.masters > 1:
            repeated = f"at least {repeated}" if self.repeated else "reruns unknown"
            repeated += f"; {self.masters} masters"
        if self.calls:
            repeated += f"; {self.calls:,} calls, {self.calls_retried:,} of them retries"
        return (
            f"{self.name}: {self.phase} in {format_duration(self.time_s)}, "
            f"{self.busy_workers:.1f} of {format_count(self.workers, 'worker')} busy on average "
            f"({format_duration(self.cpu_s)} of CPU time, {share_text}); "
            f"{sizes}; {format_count(self.attempts, 'attempt')} for "
            f"{format_count(self.tasks, 'task')}, {repeated}"
            f"{f'; cache: {self.cache}' if self.cache else ''}"
        )


def describe_cache(figures: Figures, file_change: str = "") -> str:
    """Describe what a job reused from the cache, or return "" if it does not use the cache."""
    text = figures.cache
    needed = figures.calls_needed
    if needed:
        calls = f"reused {figures.calls_reused:,} of {needed:,} call{'' if needed == 1 else 's'}"
        calls += f" ({file_change})" if file_change else ""
        text = f"{calls}. {text}" if text else calls
    if figures.results_reused:
        results = f"reused {format_count(figures.results_reused, 'result')} by item"
        text = f"{text}; {results}" if text else results
    if not figures.entries_unusable:
        return text
    entries = (
        "1 entry" if figures.entries_unusable == 1 else f"{figures.entries_unusable:,} entries"
    )
    return f"{text}; mapped {entries} again (damaged or gone)"


def user_code_share(figures: Figures) -> float | None:
    """Return the fraction of the workers' time spent in user functions, or None if unknown."""
    if figures.watched_s < SAMPLED_S_MIN:
        return None
    return figures.in_user_code_s / figures.watched_s


def _library_time_fraction(figures: Figures, seconds: float) -> float | None:
    """Return ``seconds`` as a fraction of the workers' sampled time.

    Return None if the breakdown of that time is unknown, as for jobs of earlier releases.
    """
    measured_s = figures.reading_s + figures.in_user_code_s + figures.grouping_s
    if figures.watched_s < SAMPLED_S_MIN or not math.isclose(
        measured_s, figures.watched_s, rel_tol=0.01
    ):
        return None
    return seconds / figures.watched_s


def _grouping_fraction(job: JobReport | Explanation) -> float | None:
    if job.grouping_share is None:
        return None
    return max(0.0, job.grouping_share - (job.writing_share or 0.0))


def _format_time_breakdown(job: JobReport | Explanation) -> str:
    """Format the breakdown of the workers' time, or return "" if it is unknown."""
    shares = (
        (job.reading_share, "reading"),
        (job.user_code_share, "in your functions"),
        (_grouping_fraction(job), "grouping"),
        (job.writing_share or None, "writing"),
    )
    return ", ".join(f"{share:.0%} {name}" for share, name in shares if share is not None)


@dataclass(frozen=True)
class Sizes:
    """Summary statistics (count, total, median and maximum) of sizes in bytes or seconds."""

    count: int
    total: float
    median: float
    largest: float

    @classmethod
    def of(cls, spread: Spread, scale: float = 1.0) -> Sizes:
        """Summarize a measured distribution, multiplying each size by ``scale``."""
        return cls(
            spread.count, scale * spread.total, scale * spread.median, scale * spread.largest
        )

    @property
    def skew(self) -> float:
        """The ratio of the maximum to the mean: 1.0 if all sizes are equal, 0.0 if none exist."""
        return self.largest * self.count / self.total if self.total else 0.0


@dataclass(frozen=True)
class FunctionTime:
    """The time that workers spent in one function.

    Attributes:
        name: the function's name, with its file and first line number.
        own_s: the seconds spent in the function itself.
        total_s: the seconds spent in the function and the functions that it calls.
    """

    name: str
    own_s: float
    total_s: float


def function_times(stacks: Sequence[tuple[str, float]]) -> tuple[FunctionTime, ...]:
    """Aggregate a profile's stacks by function, sorted by descending self time."""
    own: dict[str, float] = {}
    total: dict[str, float] = {}
    for stack, seconds in stacks:
        names = stack.split(";")
        own[names[-1]] = own.get(names[-1], 0.0) + seconds
        for name in set(names):  # a recursive function counts once
            total[name] = total.get(name, 0.0) + seconds
    functions = [FunctionTime(name, own.get(name, 0.0), total[name]) for name in total]
    return tuple(
        sorted(functions, key=lambda function: (-function.own_s, -function.total_s, function.name))
    )


def _profile_lines(functions: Sequence[FunctionTime]) -> Iterator[str]:
    if not functions:
        return
    yield "  profile of your functions: self time, total time"
    for function in functions[:PROFILE_LINES_MAX]:
        name = "".join(letter if letter.isprintable() else "?" for letter in function.name)
        own = format_duration(function.own_s)
        total = format_duration(function.total_s)
        yield f"    {own:>8} {total:>8}  {name}"


@dataclass(frozen=True)
class Explanation:
    """A report on how a job is split, how much data it moves, and how evenly it is balanced.

    Pass it to ``print``, or read its attributes.

    Attributes:
        kind: "estimated" if based on a sample, "measured" if the job is done, or else "so far".
        sample: a description of the sample, or "" if this is not an estimate.
        input_bytes: the size of the data that map tasks read.
        splits: the sizes of the splits, in bytes.
        map_tasks: the wall times of the map tasks.
        partitions: the sizes of the partitions, summed over all map tasks.
        reduce_tasks: the bytes read by each reduce task, which covers one or more adjacent
            partitions.
        reduce_times: the wall times of the reduce tasks.
        reduce_tasks_max: the maximum possible number of reduce tasks.
        shuffled_bytes: the bytes sent from map tasks to reduce tasks. An estimate scales linearly
            with the input, so it is an upper bound if there is a combiner or there are few keys.
        cpu_s: the CPU time of the worker processes. An estimate also scales linearly.
        slots: the number of worker processes in the cluster.
        user_code_share, reading_share, grouping_share, writing_share: see
            :class:`~map_reduce.client.explain.JobReport`.
        advice: hints on changes that could improve performance.
        functions: with ``Options(profile=True)``, the time spent in each of your functions, longest
            first.
        stages: the stages of a pipeline. The sizes above then cover all stages together.
        cache: a description of what the job reuses, or would reuse, from the cache. Estimates of
            time and size assume that nothing is reused.
        types: for each ``Csv(…, types="infer")``, the explicit argument for the inferred types.
        steps: the pipeline steps that have run, with their item counts and times.
        records_reused: the number of records, in all stages, whose output came from the cache.
        uploaded_bytes: the size of the input and functions that the script sent to a cluster,
            excluding replicas.
        copied_bytes: the size of the additional replicas of that data, of the data between stages,
            and of the results.
        shuffle_moved_bytes: the size of the shuffled data. Like the previous two sizes, it is
            measured after compression, and is 0 in an estimate.
    """

    kind: str
    sample: str
    input_bytes: int
    splits: Sizes
    map_tasks: Sizes
    partitions: Sizes
    reduce_tasks: Sizes
    reduce_times: Sizes
    reduce_tasks_max: int
    shuffled_bytes: int
    cpu_s: float
    slots: int
    user_code_share: float | None
    advice: tuple[str, ...]
    functions: tuple[FunctionTime, ...] = ()
    stages: tuple[StageInfo, ...] = ()
    reading_share: float | None = None
    grouping_share: float | None = None
    cache: str = ""
    types: tuple[str, ...] = ()
    steps: tuple[StepInfo, ...] = ()
    records_reused: int = 0
    writing_share: float | None = None
    uploaded_bytes: int = 0
    copied_bytes: int = 0
    shuffle_moved_bytes: int = 0

    def _with_types(self, types: tuple[str, ...]) -> Explanation:
        """Return a copy of this explanation with the given inferred types."""
        return dataclasses.replace(self, types=types)

    def as_dict(self) -> dict[str, Any]:
        """Return the explanation as a JSON-serializable dict."""
        tables = {"stages": self.stages, "steps": self.steps}
        return {**dataclasses.asdict(self), **msgspec.to_builtins(tables)}

    def __str__(self) -> str:
        lines = [f"{self.kind}{f' from {self.sample}' if self.sample else ''}:"]
        if self.stages:
            lines += [f"  {line}" for line in format_stage_lines(self.stages)]
            if steps := format_step_lines(self.steps, has_reused=bool(self.records_reused)):
                lines += ["", *(f"  {line}" for line in steps), ""]
            rows = [("input", format_size(self.input_bytes), "")]
        else:
            rows = self._phase_rows()
        is_compressed = 0 < self.shuffle_moved_bytes < self.shuffled_bytes
        if self.uploaded_bytes or self.copied_bytes or is_compressed:
            sizes = self.uploaded_bytes, self.copied_bytes, self.shuffle_moved_bytes
            parts = "uploaded {}, replicated {}, shuffled {}".format(*map(format_size, sizes))
            rows.append(("traffic", format_size(sum(sizes)), parts))
        rows += self._time_rows()
        rows += [("cache", self.cache, "")] if self.cache else []
        rows += [("inferred", types, "") for types in self.types]
        lines += [f"  {name:<8} {value:<30} {detail}".rstrip() for name, value, detail in rows]
        lines += _profile_lines(self.functions)
        lines += [f"  ! {line}" for line in self.advice]
        return "\n".join(lines)

    def _phase_rows(self) -> list[tuple[str, str, str]]:
        estimated = self.kind == "estimated"
        is_single_task = self.splits.count <= 1 and (estimated or self.map_tasks.count <= 1)
        at_most = "at most " if estimated else ""
        maps = self.splits.count if estimated else self.map_tasks.count
        rows = [
            ("input", format_size(self.input_bytes), _format_spread(self.splits, "split")),
            (
                "map",
                format_count(maps, "task"),
                _format_spread(self.map_tasks, "", format_duration),
            ),
        ]
        if estimated:
            rows[-1] = ("map", format_count(maps, "task"), "")
        if is_single_task:
            rows.append(("shuffle", "none", "one task maps and reduces"))
        else:
            shuffled = f"{at_most}{format_size(self.shuffled_bytes)}"
            rows.append(("shuffle", shuffled, _format_spread(self.partitions, "partition")))
        if estimated and not is_single_task:
            rows.append(("reduce", f"{at_most}{format_count(self.reduce_tasks_max, 'task')}", ""))
        elif not is_single_task:
            tasks = format_count(self.reduce_tasks.count, "task")
            rows.append(("reduce", tasks, _format_spread(self.reduce_tasks, "")))
            rows.append(("", "", _format_spread(self.reduce_times, "", format_duration)))
        return rows

    def _time_rows(self) -> list[tuple[str, str, str]]:
        estimated = self.kind == "estimated"
        roughly = "about " if estimated else ""
        share_text = _format_time_breakdown(self)
        rows = [("time", f"{roughly}{format_duration(self.cpu_s)} of CPU time", share_text)]
        if estimated and self.slots:
            slots = format_count(self.slots, "slot")
            duration = f"about {format_duration(self.cpu_s / self.slots)} on {slots}"
            rows.append(("", duration, "if no other job is running"))
        return rows


def explain_from_metrics(
    figures: Figures,
    progress: Progress,
    *,
    combines: bool | None,
    tally: Tally = NO_TALLY,
) -> Explanation:
    """Build a job's explanation from its measured metrics and its tally.

    Args:
        combines: whether the job has a combiner, or None if that is unknown.
    """
    explanation = build_explanation(
        "measured" if progress.phase == "done" else "so far",
        "",
        figures,
        splits=Sizes.of(figures.split_bytes),
        input_bytes=figures.input_bytes,
        scale=1.0,
        partitions=figures.partition_bytes.count or figures.partitions,
        combines=combines,
        stages=list_stages(progress),
        steps=list_steps(tally.steps),
    )
    return dataclasses.replace(
        explanation,
        functions=function_times(tally.stacks),
        uploaded_bytes=figures.uploaded_bytes,
        copied_bytes=figures.copied_bytes,
        shuffle_moved_bytes=figures.shuffle_moved_bytes,
    )


def build_explanation(
    kind: str,
    sample: str,
    figures: Figures,
    *,
    splits: Sizes,
    input_bytes: int,
    scale: float,
    partitions: int,
    combines: bool | None,
    stages: tuple[StageInfo, ...] = (),
    steps: tuple[StepInfo, ...] = (),
) -> Explanation:
    """Build an explanation from a job's metrics, multiplying the sizes by ``scale``."""
    shuffled = round(scale * figures.shuffled_bytes)
    parts = Sizes.of(figures.partition_bytes, scale)
    # A sample can fill fewer partitions than the full job would.
    if parts.count != partitions and parts.count:
        ratio = parts.count / partitions
        parts = Sizes(partitions, parts.total, parts.median * ratio, parts.largest)
    one_task = splits.count <= 1
    reduces = 0 if one_task else reduce_tasks_max(shuffled, max(1, figures.slots), splits.count)
    explanation = Explanation(
        kind=kind,
        sample=sample,
        input_bytes=input_bytes,
        splits=splits,
        map_tasks=Sizes.of(figures.map_s),
        partitions=parts,
        reduce_tasks=Sizes.of(figures.reduce_bytes),
        reduce_times=Sizes.of(figures.reduce_s),
        reduce_tasks_max=reduces,
        shuffled_bytes=shuffled,
        cpu_s=scale * figures.cpu_s,
        slots=figures.slots,
        user_code_share=user_code_share(figures),
        advice=(),
        stages=stages,
        steps=steps,
        records_reused=figures.records_reused,
        reading_share=_library_time_fraction(figures, figures.reading_s),
        grouping_share=_library_time_fraction(figures, figures.grouping_s),
        writing_share=_library_time_fraction(figures, figures.writing_s),
        cache=describe_cache(figures),
    )
    return dataclasses.replace(explanation, advice=tuple(_list_hints(explanation, combines)))


def _list_hints(explanation: Explanation, combines: bool | None) -> list[str]:
    """Return performance hints for a job.

    Stages differ in size, so skew is reported only if the tasks or partitions being compared all
    belong to the same stage.
    """
    advice = []
    stages = explanation.stages
    with_tasks = [stage for stage in stages if stage.tasks_total]
    shuffling = [stage for stage in with_tasks if stage.shuffled_bytes or stage.state != "done"]
    if (
        (not stages or len(shuffling) == 1)
        and explanation.partitions.skew > PARTITION_SKEW_HIGH
        and explanation.partitions.largest > 1 << 20
    ):
        share = explanation.partitions.largest / explanation.partitions.total
        advice.append(
            (f"in stage {shuffling[0].label}, " if stages else "")
            + f"one partition has {share:.0%} of the shuffled data: one key has far more values "
            "than the others, and one reduce task gets all of them"
            + ("" if combines or stages else "; a combiner, if the job allows one, makes it small")
        )
    if (
        combines is False
        and explanation.input_bytes
        and explanation.shuffled_bytes > SHUFFLE_RATIO_HIGH * explanation.input_bytes
    ):
        advice.append(
            "the job shuffles more data than it reads: pass combine= if reducing partial results "
            "gives the same result as reducing all values at once"
        )
    if explanation.kind != "estimated" and len(with_tasks) <= 1 and _has_straggler(explanation):
        advice.append(
            f"one map task took {format_duration(explanation.map_tasks.largest)}, the median one "
            f"{format_duration(explanation.map_tasks.median)}"
        )
    return advice + _list_time_hints(explanation, combines)


def _has_straggler(explanation: Explanation) -> bool:
    """Return whether one map task was slow enough to delay the job.

    Skew alone does not show that, because a job's first and last tasks are small by design.
    """
    tasks = explanation.map_tasks
    balanced_s = tasks.total / max(1, explanation.slots)
    threshold_s = max(STRAGGLER_S_MIN, STRAGGLER_FRACTION_MIN * balanced_s)
    return tasks.count > 2 and tasks.skew > TASK_SKEW_HIGH and tasks.largest >= threshold_s


def _list_time_hints(explanation: Explanation, combines: bool | None) -> list[str]:
    """Return a hint about the activity that dominates the job's time, unless the job is short."""
    if explanation.cpu_s < HINT_CPU_S_MIN:
        return []
    if explanation.steps and (explanation.reading_share or 0.0) <= TIME_FRACTION_HIGH:
        # The table of steps is more informative than a hint.
        return []
    remedies = (
        (
            explanation.reading_share,
            "reading takes",
            "faster functions would gain little; Parquet files are read fastest, with columns=",
        ),
        (
            explanation.user_code_share,
            "your functions take",
            "Options(profile=True) shows which of them",
        ),
        (
            explanation.writing_share,
            "writing takes",
            "drop the columns that you do not need before the results are written",
        ),
        (
            _grouping_fraction(explanation),
            "grouping takes",
            "have map return fewer or smaller pairs"
            + (", or pass combine=" if combines is False else ""),
        ),
    )
    return [
        f"{subject} {share:.0%} of the workers' time: {remedy}"
        for share, subject, remedy in remedies
        if share is not None and share > TIME_FRACTION_HIGH
    ]


def _format_spread(sizes: Sizes, noun: str, text: Callable[[float], str] = format_size) -> str:
    """Describe a distribution of sizes by its median, maximum and skew.

    ``noun`` names the things that were measured. Pass "" if the preceding text already does.
    """
    if not sizes.count:
        return ""
    if sizes.count == 1:
        return f"{f'one {noun} of ' if noun else ''}{text(sizes.total)}"
    return (
        f"{format_count(sizes.count, noun) + ' of ' if noun else ''}"
        f"{text(sizes.median)} (median), "
        f"{text(sizes.largest)} (largest, {sizes.skew:.1f} × mean)"
    )
