"""Decides which cached map outputs a job can use, based on the combiner that produced them."""

from __future__ import annotations

from typing import Any, NamedTuple

from map_reduce import reducers
from map_reduce.execution.user_code.counting import CountingMap
from map_reduce.execution.user_code.functions import (
    assemble_functions,
    has_optional_combiner,
    sums_values,
)
from map_reduce.fingerprints import Fingerprint, fingerprint_code
from map_reduce.job import Cache
from map_reduce.messages import derive_key
from map_reduce.messages.entry_names import SUMMED
from map_reduce.pickling.job_functions import JobFunctions
from map_reduce.shipping.functions import recognise_sum

TAG_BYTES = 8


class CombinerSettings(NamedTuple):
    """How a job's map tasks combine values, and which combiners' cached output they accept.

    Attributes:
        accepted: the tags of the combiners whose entries the job can use, in order of preference.
            See :class:`~map_reduce.messages.entry_names.OutputName`.
        fingerprint: the fingerprint of the job's own combiner, if it has one.
    """

    accepted: tuple[str, ...] = ("",)
    fingerprint: Fingerprint | None = None

    @property
    def tag(self) -> str:
        """The tag of the job's own combiner in entry names, or "" if it has no combiner."""
        return "" if self.fingerprint is None else self.accepted[0]

    @property
    def shrinks_output(self) -> bool:
        return self.accepted != ("",)


def describe_combining(
    reduce: Any, combine: Any, cache: Cache, sort_values: Any, *, is_inline: bool
) -> CombinerSettings:
    """Return the ``CombinerSettings`` for a job with the given reduce and combine functions."""
    functions = assemble_functions(
        JobFunctions(None, recognise_sum(reduce), recognise_sum(combine), sort_values=sort_values)
    )
    counts = isinstance(functions.map, CountingMap)
    sums = (SUMMED,) if sums_values(functions) and not counts else ()
    if functions.combine is None:
        return CombinerSettings(("", *sums))
    is_builtin = has_optional_combiner(functions)
    combiner: Any
    if counts:
        combiner = reducers.count
    elif is_builtin:
        combiner = reduce
    else:
        combiner = combine
    fingerprint = fingerprint_code(
        {"combine": combiner}, Cache(version=cache.version), is_inline=is_inline
    )
    # Drop the name, because a combiner's fingerprint only tags entries and has no keys of its own.
    fingerprint = fingerprint._replace(name=None)
    tag = fingerprint.digest[:TAG_BYTES].hex()
    tags: tuple[str, ...] = (tag,)
    if combiner is reducers.sum:
        # As a reducer it stores exact partial sums, and as a user's combiner rounded numbers.
        tags = (derive_key(tag, "exact" if is_builtin else "rounded")[: len(tag)],)
    return CombinerSettings((*tags, "", *sums) if is_builtin else tags, fingerprint)
