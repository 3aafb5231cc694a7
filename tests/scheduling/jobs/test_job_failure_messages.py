"""A job's failure reports the error that caused it, with only the hints that apply."""

from msgspec.structs import replace
from scheduling_fakes import died, failed_at, member

from map_reduce.messages import BadRecord, Failure
from map_reduce.scheduling.jobs import job_failures
from map_reduce.scheduling.jobs.tasks import MapTask

TOO_MANY_SKIPS, OTHER = Failure("BadRecordsError", "too many"), Failure("MapError", "failed")


def raised_at(phase, position, cause, **fields):
    failed = failed_at(phase, position, cause)
    return replace(failed, failure=replace(failed.failure, exception=b"pickle"), **fields)


def test_first_error_is_reported_if_retry_failed_at_an_earlier_record():
    first = raised_at("map", 5, "ValueError")
    for earlier, later, is_first in [
        (first, raised_at("map", 4, "KeyError"), True),
        (first, raised_at("map", 0, "KeyError"), True),
        (raised_at("map", -1, "ValueError"), raised_at("map", 9, "KeyError"), True),
        (first, raised_at("map", 5, "KeyError"), False),
        (first, raised_at("map", 6, "KeyError"), False),
        (first, raised_at("map", -1, "KeyError"), False),
        (first, raised_at("reduce", 4, "KeyError"), False),
        (raised_at("map", 0, "ValueError"), raised_at("map", 1, "KeyError"), False),
        (raised_at("reduce", 5, "ValueError"), raised_at("reduce", 4, "KeyError"), False),
        (raised_at("map", 5, ""), raised_at("map", 4, "KeyError"), False),
        (replace(first, is_local=True), raised_at("map", 4, "KeyError"), False),
        (first, failed_at("map", 4, "KeyError"), False),
        (first, died(), False),
    ]:
        message = job_failures.explain_first_failure(earlier, later, later.failure).message
        reported, mentioned = (earlier, later) if is_first else (later, earlier)
        headline, _, note = message.partition("\n")
        assert headline == reported.failure.message
        assert mentioned.suspect.bad.error in note


def test_repeated_error_and_skip_limit_get_no_note_about_first_error():
    first = raised_at("map", 5, "ValueError")
    for earlier, later, verdict in [
        (first, raised_at("map", 4, "ValueError"), OTHER),
        (first, raised_at("map", 4, "KeyError"), TOO_MANY_SKIPS),
        (died("once"), died("twice"), died().failure),
    ]:
        assert job_failures.explain_first_failure(earlier, later, verdict) == verdict


def test_unfit_nodes_are_listed_if_there_are_several_up_to_a_limit():
    def describe(nodes):
        task = MapTask(0, size_bytes=1, unfit=frozenset(map(member, range(1, nodes + 1))))
        return job_failures.append_unfit_nodes(task, OTHER).message

    assert describe(1) == OTHER.message
    assert describe(2).endswith(": 10.0.0.1:1, 10.0.0.1:2.")
    assert describe(8).endswith("10.0.0.1:8.")
    assert describe(9).endswith("10.0.0.1:8 and 1 more node.")


def test_hints_about_skipped_records_are_added_only_to_skip_limit_failures():
    skipped = [BadRecord("line 1", "", "error"), BadRecord("line 2", "", "error")]
    append = job_failures.append_earlier_skips
    assert append(OTHER, skipped) == OTHER
    assert append(TOO_MANY_SKIPS, []) == TOO_MANY_SKIPS
    assert append(TOO_MANY_SKIPS, skipped).message.startswith("too many\n")


def test_second_declaration_mentions_earlier_calls_only_if_there_are_any():
    task = MapTask(0, size_bytes=1, first=10)
    for record in (10, 11):
        failure = job_failures.declared_twice(task, replace(died(), record=record))
        assert ("earlier calls" in failure.message) == (record == 11)
