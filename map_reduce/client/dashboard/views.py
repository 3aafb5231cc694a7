"""Converts jobs and the ring to the JSON that the dashboard page shows.

These functions are pure, and send no requests.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from map_reduce.client.cluster.findings import strip_rule_number
from map_reduce.client.cluster.ring_report import RingReport
from map_reduce.client.cluster.status import usage_fields
from map_reduce.client.explain import Explanation, explain_from_metrics
from map_reduce.client.history.records import build_job_report
from map_reduce.client.progress import JobProgress, format_position, is_open, list_visible_stages
from map_reduce.client.reporting import step_table
from map_reduce.client.reporting.progress_bar import format_counts
from map_reduce.client.reporting.stage_table import COLUMNS, TEXT_COLUMNS, format_stage_cells
from map_reduce.messages import (
    ENDED,
    Failure,
    JobLine,
    JobStatus,
    JobTasks,
    NodeStatus,
    PastJob,
    PastJobSummary,
    Progress,
    Timeline,
)
from map_reduce.messages.identifiers import RING_SIZE, Member, distance
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT

JsonObject = dict[str, Any]


LONG_TASK_S = 2.0
"""Minimum running time of a straggler."""


_FRAME = re.compile(r'  File "(?P<file>.*)", line (?P<line>\d+), in (?P<function>.*)')


_IN_USER_CODE = re.compile(r"  (?:in \w+, )?(?:at|near|after about) |  in .+ at .+:\d")


_ATTEMPTS_LINE = re.compile(r"The same (has )?happened in |This was the last of ")


_NODE_LINE = re.compile(r"  on node \S+, ")


_CAUSE_LINE = re.compile(r"  (?:caused by|while handling|one of them is) ")


HINTS: Mapping[str, str] = {
    "MapError": "Fix the line above, then run the job again. Or skip such records: "
    'on_bad_record="skip:1%".',
    "ReduceError": "Fix the line above, then run the job again. Or skip such keys: "
    'on_bad_record="skip:1%".',
    "CombineError": "The combiner gets values from map and values that it returned itself. Fix "
    "it, or run the job without it.",
    "BadPairError": "Have map return or yield (key, value) pairs.",
    "BadRecordsError": "Check whether the input is correct. If it is, allow more bad records.",
    "WorkerDiedError": "If memory ran out, give the workers more memory, or the node fewer slots. "
    "If it was a crash, call the function with this record alone.",
}
"""Hints by error class, for errors whose message does not say what to do next."""


def failure_view(failure: Failure) -> JsonObject:
    """Parse a failure's message, as written by ``execution/failures.py``, into fields for the page.

    The error's own message comes first. Its lines can look like any other, so it is only delimited
    by the lines that follow it. Later lines that belong to no other field are collected in
    ``notes``.
    """
    lines = failure.message.splitlines()
    end = next(
        (
            number
            for pattern in (_NODE_LINE, _FRAME, _ATTEMPTS_LINE)
            for number, line in enumerate(lines)
            if number and pattern.match(line)
        ),
        len(lines),
    )
    what = lines[:end]
    where = what.pop().strip() if end > 1 and _IN_USER_CODE.match(what[-1]) else ""
    on = ""
    frames: list[JsonObject] = []
    causes: list[str] = []
    notes: list[str] = []
    tries: list[str] = []
    for line in lines[end:]:
        if _ATTEMPTS_LINE.match(line):
            tries.append(line)
        elif _CAUSE_LINE.match(line):
            causes.append(line.strip())
        elif causes and not tries:
            causes.append(line)
        elif frame := _FRAME.fullmatch(line):
            frames.append({**frame.groupdict(), "source": ""})
        elif line.startswith("    ") and frames and not frames[-1]["source"]:
            frames[-1]["source"] = line.strip()
        elif _NODE_LINE.match(line) and not on:
            on = line.strip()
        else:
            notes.append(line.strip())
    return {
        "kind": failure.kind,
        "what": "\n".join(what),
        "where": where,
        "on": on,
        "tries": " ".join(tries),
        "frames": frames,
        "causes": "\n".join(causes),
        "notes": notes,
        "output": failure.output,
        "replays": bool(failure.call),
        "advice": HINTS.get(failure.kind, ""),
        "text": f"{failure.kind}: {failure.message}",
    }


def job_page_view(
    job: PastJob,
    tasks: JobTasks | None,
    *,
    replicas: int,
    status: JobStatus | None = None,
    timeline: Timeline | None = None,
) -> JsonObject:
    """Return everything that a job's page shows.

    Args:
        status: the status from the job's master, if the cluster still has the job.
        timeline: the timeline to show if ``tasks`` is None.
    """
    progress = job.progress
    figures = job.figures
    current_timeline = timeline if tasks is None else tasks.timeline
    if progress.phase in ENDED:
        # The last report can be older than the job's end.
        tasks = tasks and replace(tasks, slow=(), waiting=0, slow_nodes=())
        current_timeline = current_timeline and _stop_running_spans(current_timeline)
    explanation = explain_from_metrics(figures, progress, combines=None, tally=job.tally)
    return {
        "id": job.job_id,
        "name": job.name,
        "title": job.title or job.name,
        "owner": job.owner,
        "state": progress.phase,
        "can_resume": job.failure == SCRIPT_ABSENT,
        "progress": _progress_view(progress),
        "pipeline": _pipeline_view(JobProgress.of(progress)),
        "left": _left_view(progress, tasks),
        "balance": None if tasks is None else _balance_view(tasks),
        "master": str(status.master) if status and status.master else "",
        "masters": job.epoch,
        "waiting_for": [*map(str, status.waiting_for)] if status else [],
        "ended_at_s": job.ended_at_s or None,
        "stacks": job.tally.stacks,
        "counters": job.tally.counters,
        "skipped": {
            "total": job.skipped,
            "first": [(bad.where, bad.record, bad.error) for bad in job.tally.skipped],
        },
        "failure": None if job.failure is None else failure_view(job.failure),
        "report": msgspec.to_builtins(build_job_report(job, replicas)),
        "explanation": explanation.as_dict(),
        "steps": _steps_view(explanation),
        "timeline": None if current_timeline is None else timeline_view(current_timeline),
        "tasks": None if tasks is None else _tasks_view(tasks),
    }


def _stop_running_spans(timeline: Timeline) -> Timeline:
    spans = (
        replace(span, kind="stopped") if span.kind == "running" else span for span in timeline.spans
    )
    return replace(timeline, spans=tuple(spans))


def _is_unbalanced(tasks: JobTasks) -> bool:
    """Return whether at least half of the slots are idle while a long task runs."""
    has_long_task = any(slow.for_s >= LONG_TASK_S for slow in tasks.slow)
    return has_long_task and 0 < tasks.slots <= 2 * tasks.idle_slots


def _left_view(progress: Progress, tasks: JobTasks | None) -> tuple[float, float] | None:
    """Return the range of the remaining time, unless a straggler contradicts it."""
    left = progress.left
    if left is None or (tasks is not None and _guess_straggler_s(tasks) > left.high_s):
        return None
    return left.low_s, left.high_s


def _guess_straggler_s(tasks: JobTasks) -> float:
    """Return how much longer the slowest running task can plausibly take, or 0.0 if unknown."""
    # A task that is far beyond its expected duration can well be as late again.
    guesses = [
        slow.for_s - slow.expected_s
        for slow in tasks.slow
        if slow.expected_s and slow.for_s > max(LONG_TASK_S, 2 * slow.expected_s)
    ]
    if _is_unbalanced(tasks):
        # The other tasks' throughput says nothing about a straggler that is left alone.
        if guesses:
            return math.inf
        # If idle slots have not taken over a task's records, it finishes them at its own rate.
        guesses += [slow.for_s * (1 / slow.done - 1) for slow in tasks.slow if slow.done]
    return max(guesses, default=0.0)


def _balance_view(tasks: JobTasks) -> JsonObject | None:
    """Return the idle slots with their reason, and the slow nodes. None if there are neither."""
    is_unbalanced = _is_unbalanced(tasks)
    if not (is_unbalanced or tasks.slow_nodes):
        return None
    return {
        "slots": tasks.slots,
        "idle": tasks.idle_slots if is_unbalanced else 0,
        "why": _explain_idle_slots(tasks) if is_unbalanced else "",
        "slow_nodes": [*map(str, tasks.slow_nodes)],
    }


def _explain_idle_slots(tasks: JobTasks) -> str:
    if tasks.idle_warning:
        return f"The script has warned: {tasks.idle_warning}"
    if tasks.slow_nodes and all(slow.node in tasks.slow_nodes for slow in tasks.slow):
        return "The remaining tasks run on a slow node"
    if tasks.slow[0].phase == "reduce":
        return (
            "All values of a key go to one reduce task, so other slots cannot help with a very "
            "frequent or slow key"
        )
    if unit := tasks.work_unit:
        count = len({(slow.task, slow.first) for slow in tasks.slow if slow.for_s >= LONG_TASK_S})
        subject = f"One slow {unit} holds" if count == 1 else f"Slow {unit}s hold"
        hint = ". Smaller chunks spread the items over more slots" if unit == "chunk" else ""
        return f"{subject} up the job{hint}"
    return "No task is waiting, and the running tasks have not handed over any more records"


def _progress_view(progress: Progress) -> JsonObject:
    snapshot = JobProgress.of(progress)
    return {
        **snapshot._asdict(),
        "is_open": is_open(snapshot.stages),
        "items": _items_view(progress),
        "maps": (progress.map_tasks_done, progress.map_tasks_total),
        "reduces": (progress.reduce_tasks_done, progress.reduce_tasks_total),
        "attempts_failed": progress.attempts_failed,
        "calls": None if progress.calls is None else msgspec.structs.asdict(progress.calls),
    }


def _items_view(progress: Progress) -> JsonObject | None:
    """Return the item counts and failures that the progress bar shows for the current step."""
    if progress.items is None:
        return None
    return {"counts": format_counts(progress), **msgspec.structs.asdict(progress.items.failures)}


def _pipeline_view(progress: JobProgress) -> JsonObject | None:
    if progress.stage is None:
        return None
    return {
        "position": format_position(progress.stages),
        "current": progress.stage.label,
        "columns": [(column, column not in TEXT_COLUMNS) for column in COLUMNS],
        "rows": [
            (stage.state, format_stage_cells(stage))
            for stage in list_visible_stages(progress.stages)
        ],
        "count": len(list_visible_stages(progress.stages)),
        "names": {str(stage.label): stage.name for stage in progress.stages if stage.tasks_total},
    }


def _steps_view(explanation: Explanation) -> JsonObject | None:
    steps = explanation.steps
    has_reused = bool(explanation.records_reused)
    if not steps:
        return None
    return {
        "rows": [(step.share, step_table.format_step_cells(step)) for step in steps],
        "gaps": step_table.list_footnotes(steps, has_reused=has_reused),
    }


def timeline_view(timeline: Timeline) -> JsonObject:
    """Convert a timeline to JSON, with compact tuples for rows, since there can be thousands."""
    return {
        "lanes": [(str(lane.node), lane.slot) for lane in timeline.lanes],
        "spans": [
            (span.lane, span.from_ms, span.upto_ms, span.busy_ms, span.attempts, span.kind)
            for span in timeline.spans
        ],
        "marks": [
            (
                *(mark.at_ms, mark.records, mark.input_bytes),
                *(mark.tasks, mark.busy, mark.memory_bytes),
            )
            for mark in timeline.marks
        ],
        "hidden": timeline.hidden,
        "stages": timeline.stages,
    }


def _tasks_view(tasks: JobTasks) -> JsonObject:
    return {
        "now_ms": tasks.now_ms,
        "waiting": tasks.waiting,
        "waits_for": tasks.waits_for,
        "reduced": tasks.reduced,
        "partitions": tasks.partitions,
        "per_bar": tasks.per_bar,
        "slow": [
            {
                "name": f"{slow.phase} task {slow.task}",
                "first": slow.first,
                "node": str(slow.node),
                "for_s": slow.for_s,
                "expected_s": slow.expected_s,
                "done": slow.done,
                "why": slow.why,
            }
            for slow in tasks.slow
        ],
    }


def job_entry(line: JobLine, master: str) -> JsonObject:
    """Return a job's entry for the job list. ``master`` is "" if no master responds."""
    waiting_for = [str(address) for address in line.waiting_for]
    return _list_entry(line, ended_at_s=None, master=master, waiting_for=waiting_for)


def past_job_entry(line: PastJobSummary) -> JsonObject:
    """Return the job list entry for a job from the history."""
    return _list_entry(line, ended_at_s=line.ended_at_s, master="", waiting_for=[])


def _list_entry(line: JobLine | PastJobSummary, **more: Any) -> JsonObject:
    progress = JobProgress.of(line.progress)
    return {
        "id": line.job_id,
        "name": line.name,
        "title": line.title or line.name,
        "owner": line.owner,
        "state": progress.phase,
        "fraction": progress.fraction,
        "is_open": is_open(progress.stages),
        "items": _items_view(line.progress),
        "records": progress.records,
        "tasks": progress.tasks_total,
        "time_s": progress.elapsed_s,
        "position": format_position(progress.stages),
        **more,
    }


def ring_view(report: RingReport) -> JsonObject:
    """Return the view of a small ring, including replication state and suspected nodes."""
    places = report.census.places
    suspected = {member for place in places for member in (*place.suspects, *place.dead)}
    nodes = []
    for place in places:
        arc = report.arc(place.member)
        state = "cut off" if place.cut_off else place.standing
        nodes.append(
            {
                **_node_view(place.member, report.nodes.get(place.member)),
                "state": "suspected" if place.member in suspected else state,
                "share": report.arc_share(place.member),
                "owned": 0 if arc is None else arc.blocks,
                "short": 0 if arc is None else arc.short,
            }
        )
    for silent in report.census.silent:
        nodes.append({**_node_view(silent.member, None), "state": "silent", "why": silent.why})
    return {
        "nodes": sorted(nodes, key=lambda node: float(node["at"])),
        "whole": report.whole,
        "flaws": [*map(strip_rule_number, report.wrong), *report.flaws][:10],
        "replicas": min(report.replicas, len(report.health.arcs)),
        "blocks": sum(arc.blocks for arc in report.health.arcs),
        "short": report.health.short,
        "records": report.records.records,
        "copies_known": True,
    }


def large_ring_view(
    members: Sequence[Member],
    known: Mapping[Member, NodeStatus],
    silent: Mapping[Member, str],
    replicas: int,
) -> JsonObject:
    """Return the view of a large ring, which is polled gradually and has no replication counts."""
    nodes = []
    for number, member in enumerate(members):
        arc = distance(members[number - 1].identifier, member.identifier) or RING_SIZE
        state = "silent" if member in silent else "member"
        nodes.append(
            {
                **_node_view(member, known.get(member)),
                "state": state,
                "why": silent.get(member, ""),
                "share": arc / RING_SIZE,
                "owned": 0,
                "short": 0,
            }
        )
    return {
        "nodes": nodes,
        "whole": not silent,
        "flaws": list(silent.values())[:10],
        "replicas": replicas,
        "blocks": 0,
        "short": 0,
        "records": 0,
        "copies_known": False,
    }


def _node_view(member: Member, node: NodeStatus | None) -> JsonObject:
    view: JsonObject = {
        "address": str(member.address),
        "at": member.identifier / RING_SIZE,
        "id": f"{member.identifier:040x}"[:8],
        "share": 0.0,
        "owned": 0,
        "short": 0,
        "why": "",
        "known": node is not None,
    }
    if node is None:
        view |= {"cpu": None, "memory": None, "disk": None}
        return {**view, "slots": 0, "busy": 0, "blocks": 0, "bytes": 0, "jobs": []}
    mastered = [line for line in node.jobs if line.progress.phase != "watched"]
    return {
        **view,
        "slots": node.slots,
        "busy": node.slots_busy,
        "blocks": node.blocks,
        "bytes": node.block_bytes,
        **usage_fields(node),
        "log": node.log,
        "version": f"{node.version}, Python {node.python}",
        "jobs": [(line.job_id, line.name, line.progress.phase) for line in mastered[-20:]],
    }
