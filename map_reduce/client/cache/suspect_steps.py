"""Recognizes the steps for which releases up to 0.10.0 can have cached a wrong result.

Unlike the conditions of ``corrections.py``, these are heuristics that only cause a warning. They do
not affect any key, so they can change. Each must be false for ordinary programs, even if it then
misses some of the cases in the changelog. No condition runs the user's code.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from enum import Enum
from itertools import islice
from typing import Any, NamedTuple

from map_reduce.client.inputs.kinds import SourceInput
from map_reduce.execution.operations.outlines import has_identity
from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.program import list_item_steps
from map_reduce.execution.pipeline.result_rules import keeps_items
from map_reduce.execution.tracking.state_watch import StateWatch
from map_reduce.fingerprints import Fingerprint
from map_reduce.pickling.installed_constants import find_family
from map_reduce.shipping.function_state import can_change_data, keeps_state, list_user_code
from map_reduce.util.bytecode import find_equality_tests, inner_code
from map_reduce.util.generator_code import can_add_to_yielded_item, can_change_borrowed_object

MEMBERS_MAX = 256
"""Maximum number of a named container's members that are inspected."""

_DATABASE_PACKAGES = ("asyncpg", "django", "duckdb", "pg8000", "psycopg", "psycopg2", "sqlalchemy")
"""The packages whose transactions stay aborted after an error."""

_FILE_WRITERS = frozenset(
    (
        *("write_bytes", "write_text", "copyfile", "copyfileobj"),
        *("download_file", "urlretrieve", "extract", "extractall", "imwrite", "save"),
        *("NamedTemporaryFile", "TemporaryDirectory", "mkdtemp", "mkstemp"),
    )
)
"""Names that suggest that code writes a scratch file."""

_READER = "the read() of a Source"


class Chain(NamedTuple):
    """Consecutive steps whose old results are reused.

    Attributes:
        inputs: the inputs that the first step reads directly.
        has_skipped: whether the old results omit bad records.
        can_skip: whether the run has ``on_bad_record``.
        pipeline: the steps' plan, unless it is irrelevant which worker gets which items.
    """

    operations: Sequence[plan.ItemOperation]
    inputs: Sequence[object]
    fingerprint: Fingerprint
    has_skipped: bool = False
    can_skip: bool = False
    pipeline: plan.PipelinePlan | None = None


class _Code:
    """The user's functions that a step or a reader calls, and the values that they name."""

    def __init__(self, work: object) -> None:
        codes, self.values = list_user_code(work)
        self.parts = [part for code in codes for part in inner_code(code)]
        self.tests = {test for part in self.parts for test in find_equality_tests(part)}

    def completes_items(self) -> bool:
        generators = (part for part in self.parts if part.co_flags & inspect.CO_GENERATOR)
        return any(map(can_add_to_yielded_item, generators))

    def changes_arguments(self) -> bool:
        return any(map(can_change_borrowed_object, self.parts))

    def iter_objects(self) -> Iterator[Any]:
        """Yield the named values, and the members of those that are containers."""
        for value in self.values:
            yield value
            if type(value) in (dict, frozenset, list, set, tuple):
                yield from islice(value.values() if type(value) is dict else value, MEMBERS_MAX)


def describe_risk(chain: Chain) -> str:
    """Name the first step whose old results can be wrong, and the reason. Return "" if none can."""
    return next(_iter_risks(chain), "")


def _iter_risks(chain: Chain) -> Iterator[str]:
    described = [(operation, _Code(operation)) for operation in chain.operations]
    steps = [(operation, code) for operation, code in described if code.parts]
    for source in chain.inputs:
        if isinstance(source, SourceInput):
            yield from _iter_reader_risks(tuple(source.converters.values()), steps)
    for operation, code in steps:
        yield from (
            f"{operation.label.text} {risk}" for risk in _iter_step_risks(operation, code, chain)
        )
    if steps and chain.has_skipped and _uses_database(chain.fingerprint):
        names = " or ".join(operation.label.text for operation, _ in steps)
        yield (
            f"{names} uses a database and has skipped records. If a bad record aborted a "
            "transaction, the later good records can have been skipped too"
        )


def _iter_reader_risks(
    readers: tuple[object, ...], steps: Sequence[tuple[plan.ItemOperation, _Code]]
) -> Iterator[str]:
    reader = _Code(readers)
    if reader.completes_items():
        yield f"{_READER} can change a record after yielding it, and the change can be missing"
    writes_files = any(_writes_files({*part.co_names}) for part in reader.parts)
    for operation, code in steps:
        name = operation.label.text
        if writes_files:
            yield (
                f"{_READER} writes files. If it overwrites or deletes a file that {name} reads, "
                "that step can have got the content of a later record"
            )
        compared = [one for one in code.iter_objects() if code.tests and _loses_identity(one)]
        if compared and any(map(StateWatch(readers).can_reach, compared)):
            yield (
                f"{name} can compare records with an object that {_READER} uses too. The first "
                "records of each part contained copies, so `is` and == were false"
            )


def _writes_files(names: set[str]) -> bool:
    """Return whether a function with these names writes a file, other than an open stream."""
    writes_own_file = "open" in names and not names.isdisjoint(("write", "writelines"))
    return writes_own_file or not names.isdisjoint(_FILE_WRITERS)


def _loses_identity(value: object) -> bool:
    """Return whether a copy of a value would differ from it under ``==``."""
    return has_identity(type(value)) and not issubclass(type(value), Enum)


def _iter_step_risks(operation: plan.ItemOperation, code: _Code, chain: Chain) -> Iterator[str]:
    has_later_steps = operation is not chain.operations[-1]
    expands = isinstance(operation, plan.FlatMapItems | plan.MapBatches)
    if expands and has_later_steps and code.completes_items():
        yield "can change an item after yielding it, and the later steps can have missed the change"
    constants = (find_family(value, with_unhashable=True) for value in code.iter_objects())
    if "is" in code.tests and any(constants):
        yield (
            "can test a constant of an installed package with `is`. Workers got a copy of the "
            "constant, so the test was false"
        )
    if _searches_failed_batches(operation, chain) and code.changes_arguments():
        yield (
            "can change its items in place. If a batch failed, the search for the bad item applied "
            "the changes several times"
        )
    if isinstance(operation, plan.CallItems):
        if keeps_items(operation) and code.changes_arguments():
            yield (
                "can change its item, but passes on the unchanged item because it has call limits. "
                "To keep the change, use map and return the changed item"
            )
    elif chain.pipeline is not None and _has_hidden_state(operation, chain.pipeline):
        yield (
            "can change a variable that its later calls see. Idle workers can have shared the "
            "step, each with its own copy of that variable"
        )


def _searches_failed_batches(operation: plan.ItemOperation, chain: Chain) -> bool:
    """Return whether a step passes the items of a failed batch to its function again."""
    # Each call gets a new data frame, so changes to a frame do not accumulate.
    if isinstance(getattr(operation, "function", None), plan.OnFrames):
        return False
    if not isinstance(operation, plan.CallItems):
        return chain.can_skip and isinstance(operation, plan.TryBatches) and operation.is_retry
    is_by_item = operation.policy.per_item or isinstance(operation, plan.CallPlaced)
    return operation.has_batches and is_by_item and (chain.can_skip or plan.has_default(operation))


def _has_hidden_state(operation: plan.ItemOperation, pipeline: plan.PipelinePlan) -> bool:
    """Return whether a step seems to keep state, which the earlier releases did not notice."""
    expects_state = StateWatch((operation,), is_cautious=False).has_state()
    has_state = expects_state or can_change_data(operation, counts_seeds=False)
    return has_state and not keeps_state(list_item_steps(pipeline), counts_per_worker=True)


def _uses_database(fingerprint: Fingerprint) -> bool:
    parts = {*fingerprint.parts, *fingerprint.ignored}
    return any(f"the package {name}" in parts for name in _DATABASE_PACKAGES)
