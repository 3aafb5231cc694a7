"""The lines that tasks print: which of them a node keeps, and which are shown."""

from __future__ import annotations

import io

from map_reduce.client.reporting.task_output import DuplicateLineFilter, LiveOutput
from map_reduce.messages import GetOutput, WrittenLine
from map_reduce.scheduling.runner import task_output
from map_reduce.scheduling.runner.task_output import PrintedLines


def line(place: int, text: str = "", number: int = 0, task: int = 3) -> WrittenLine:
    return WrittenLine("map", task, 0, number, place, 1.0, text or f"line {place}", True)


def read_all(printed: PrintedLines, job_id: str) -> tuple[list[int], int]:
    """Return the positions of all retained lines, and the number of dropped lines."""
    places, cut, message, more = [], 0, GetOutput(job_id), True
    while more:
        answer = printed.get_lines(message)
        places += [line.place for line in answer.lines]
        cut += answer.dropped
        message, more = GetOutput(job_id, answer.upto), answer.more
    return places, cut


def test_first_and_last_lines_are_kept_and_dropped_lines_are_counted() -> None:
    printed = PrintedLines()
    for first in range(0, 20_000, 100):
        printed.add("job", [line(place) for place in range(first, first + 100)])
    places, cut = read_all(printed, "job")
    assert cut == 20_000 - len(places) > 10_000
    assert places[:1000] == [*range(1000)]
    assert places[-1000:] == [*range(19_000, 20_000)]
    assert read_all(printed, "another") == ([], 0)
    upto = printed.get_lines(GetOutput("job", 20_000)).upto
    printed.add("job", [line(20_000)])
    assert [new.place for new in printed.get_lines(GetOutput("job", upto)).lines] == [20_000]


def test_output_of_least_recently_active_jobs_is_evicted(monkeypatch) -> None:
    monkeypatch.setattr(task_output, "JOBS_BYTES_MAX", 10_000)
    printed = PrintedLines()
    for number in range(100):
        printed.add(f"job {number}", [line(0, "x" * 1000)])
        printed.add("job 0", [line(number)])
    assert read_all(printed, "job 0")[0]
    assert not read_all(printed, "job 50")[0]
    assert read_all(printed, "job 99")[0]


def test_long_line_is_truncated_with_marker() -> None:
    printed = PrintedLines()
    printed.add("job", [line(0, "x" * 5000)])
    [kept] = printed.get_lines(GetOutput("job")).lines
    assert kept.text.endswith("x… (1,000 more characters)")


def test_duplicate_lines_from_retried_task_are_omitted() -> None:
    unrepeated = DuplicateLineFilter()
    assert len(unrepeated.of("job", [line(0, "12:01 reading"), line(1)])) == 2
    again = [line(0, "12:02 reading", 1), line(1, number=1), line(2, "further", 1)]
    assert [new.text for new in unrepeated.of("job", again)] == ["further"]
    assert len(unrepeated.of("job", [line(0, "12:01 reading", task=4)])) == 1
    assert len(unrepeated.of("another", [line(1, "begins later")])) == 1


def test_exact_filter_keeps_lines_that_differ_only_in_numbers() -> None:
    unrepeated = DuplicateLineFilter(exact=True)
    assert unrepeated.of("job", [line(20_000, "total 1")])
    assert not unrepeated.of("job", [line(20_000, "total 1", 1)])
    assert unrepeated.of("job", [line(20_000, "total 2", 1)])


def test_live_output_labels_lines_and_tolerates_closed_stream() -> None:
    to = io.StringIO()
    live = LiveOutput(to)
    live.show("job", [line(0, "hello"), line(1, "there")])
    assert to.getvalue() == "[map 3] hello\n[map 3] there\n"
    to.close()
    live.show("job", [line(2)])
    live.show("job", [line(3)])


def test_latest_lines_are_listed_for_jobs_that_printed_most_recently() -> None:
    printed = PrintedLines()
    for place, job_id in enumerate("abcaa"):
        printed.add(job_id, [line(place)])
    printed.add("b", [])
    assert printed.latest(2, 2) == [("a", [line(3), line(4)], 3), ("c", [line(2)], 1)]


def test_lines_are_unseen_only_without_listener() -> None:
    printed, heard = PrintedLines(), []
    printed.add("a", [line(0)])
    assert (printed.has_unseen_lines("a"), printed.has_unseen_lines("b")) == (True, False)
    printed.listener = lambda *lines: heard.append(lines)
    printed.add("a", [line(1)])
    assert (printed.has_unseen_lines("a"), heard) == (False, [("a", [line(1)])])
