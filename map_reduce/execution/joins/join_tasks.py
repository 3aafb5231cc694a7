"""Holds the state that a worker prepares once and reuses for all tasks of a join.

This is the join table, the columns for ``merge=True`` (``side_columns.py``), and the checks of the
key types (``key_checks.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any

from map_reduce.execution.inputs.side_inputs import read_table
from map_reduce.execution.joins import joins, side_columns
from map_reduce.execution.joins.key_checks import ProbedKeys, check_stored_keys
from map_reduce.execution.joins.merged_rows import MergeRows
from map_reduce.execution.operations.fusion import CHECKED_KEYS_MAX, Lookup
from map_reduce.execution.operations.keys import KeyFunction, unwrap_key
from map_reduce.execution.shuffle.packing import unpack_item
from map_reduce.plan import plan
from map_reduce.util.key_kinds import KeyTraits, list_columns
from map_reduce.util.native import compiled

COMPACT_BYTES_MIN = 8 << 20
"""Stored size from which a broadcast table can be compact. A smaller one needs little memory."""


def are_pairs_merged(stage: plan.PlannedStage, side: int) -> bool:
    """Return whether a stage immediately merges all pairs from the broadcast of stage ``side``."""
    return all(
        isinstance(following, plan.MapItems) and isinstance(following.function, MergeRows)
        for feed in stage.feeds
        for operation, following in zip_longest(feed.operations, feed.operations[1:])
        if isinstance(operation, plan.ProbeBroadcast) and operation.stage == side
    )


class BroadcastJoin:
    """The broadcast side of a join. ``key`` is that side's key, as the user specified it.

    With ``can_compact``, a large table keeps its plain rows as bytes, which need about a third of
    the memory of dicts. If the pairs are merged at once, each match decodes its own copy of a row.
    A user's function could notice such copies, so otherwise the first match replaces the bytes.
    """

    def __init__(
        self,
        operation: plan.ProbeBroadcast,
        key: Any,
        path: Path,
        is_packed: bool,
        *,
        can_compact: bool = False,
        is_merged: bool = False,
    ) -> None:
        self._is_merged = is_merged
        is_compact = can_compact and path.stat().st_size >= COMPACT_BYTES_MIN
        if operation.known:
            self._table, self._blank = side_columns.read_table_and_columns(
                path, is_packed, is_compact
            )
        else:
            self._table = read_table(path, is_packed, is_compact)
        keys = self._table.first
        self._is_compact = is_compact and bytes in map(type, keys.values())
        self._traits = None
        if list_columns(key):
            self._traits = KeyTraits(key)
            remaining = iter(keys)
            while some := [*islice(remaining, CHECKED_KEYS_MAX)]:
                self._traits.add(some)
        self._key_filter = None
        if compiled is not None and operation.how in ("semi", "anti"):
            # Unlike the table, the filter fits in the CPU cache.
            self._key_filter = compiled.build_key_filter(keys)

    @property
    def has_repeated_keys(self) -> bool:
        return bool(self._table.later)

    def start_task(
        self, operation: plan.ProbeBroadcast, *, has_all_records: bool = False
    ) -> tuple[joins.ItemExpander, Lookup | None, Callable[[], object]]:
        """Prepare the join for one task.

        Returns the function that joins an item, the lookup if columns are the key, and a function
        to call after the last item.
        """
        extra: tuple[Any, ...] = ()
        is_stored = isinstance(operation, plan.ProbeStored)
        probed = None
        if self._traits is not None and list_columns(key := unwrap_key(operation.key)):
            # Only an inner join stores the probed side without narrowing the table to its keys.
            is_whole = operation.how == "inner" or not is_stored
            probed = ProbedKeys(
                key,
                self._traits,
                operation.untyped,
                is_left=operation.is_left,
                is_whole_table=is_whole,
            )
        seen = None if probed is None else probed.unchecked
        get_key = joins.join_key_function(
            0 if is_stored else operation.key,
            seen,
            omits_ints=bool(probed and probed.allows_ints()),
        )
        if self._is_compact and not self._is_merged:
            get_key = self._decode_matches(get_key)
        if operation.known:
            blanks = side_columns.choose_blank_rows([self._blank] * 2, operation.known)
            extra = (blanks,)
        probe = joins.make_probe(operation, self._table, get_key, extra, self._key_filter)
        if self._is_compact:
            probe = joins.adapt_probe_to_compact_table(probe, operation.is_left)
        if isinstance(operation, plan.ProbeStored):
            probe = joins.adapt_probe_to_keyed_items(operation, probe)
        if probed is None:
            return probe, None, bool
        lookup = Lookup(
            () if is_stored else list_columns(operation.key),
            self._table.first,
            keeps={"semi": True, "anti": False}.get(operation.how),
            keeps_unmatched=operation.keeps_unmatched,
            keys=probed,
        )
        return probe, lookup, partial(probed.finish, operation.label, has_all_records)

    def _decode_matches(self, get_key: KeyFunction) -> KeyFunction:
        """Return a key function that also decodes the key's row in the table."""
        rows = self._table.first

        def get_key_and_decode(item: Any) -> Any:
            key = get_key(item)
            packed = rows.get(key)
            # An item that is itself bytes stays packed, or it would be decoded again.
            if type(packed) is bytes and type(row := unpack_item(packed)) is not bytes:
                rows[key] = row
            return key

        return get_key_and_decode


class ShuffledJoin:
    """The per-worker state of a shuffle join, which is derived from both sides' key samples.

    ``keys`` has the left and the right key, as the user specified them.
    """

    def __init__(
        self, output: plan.JoinGroups, keys: Sequence[Any], samples: Mapping[int, Path]
    ) -> None:
        self._output = output
        paths = [samples[side] for side in output.sides]
        if all(map(list_columns, keys)):
            check_stored_keys(keys, paths, output.untyped)
        if output.known:
            self._seen = [*map(side_columns.read_sampled_columns, paths)]

    def start_task(self, are_packed: Sequence[bool]) -> Callable[[Any, list[Any]], Iterable[Any]]:
        """Return the reduce function for one task of the join.

        ``are_packed`` specifies, for the left and the right side, whether the items are serialized.
        """
        unpackers: Any = [partial(map, unpack_item) if one else iter for one in are_packed]
        output = self._output
        how = output.how
        join_small_group = None
        if compiled is not None:
            join_small_group = compiled.make_group_joiner(
                how in ("left", "outer", "anti"),
                how in ("right", "outer"),
                how in ("semi", "anti"),
                *(unpack_item if is_packed else None for is_packed in are_packed),
            )

        def join(key: Any, values: list[Any]) -> Iterable[Any]:
            # If the first and the last tag differ, the group has items from both sides.
            has_both_sides = values[0][0] != values[-1][0]
            if has_both_sides and joins.contains_nan(key):
                return joins.join_unmatched_group(how, unpackers, key, values)
            results = None if join_small_group is None else join_small_group(values)
            return joins.join_group(how, unpackers, key, values) if results is None else results

        if not output.known:
            return join
        blanks = side_columns.choose_blank_rows(self._seen, output.known)
        return partial(side_columns.join_group_with_blank_rows, join, blanks)
