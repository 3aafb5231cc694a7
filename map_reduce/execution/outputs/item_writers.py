"""Writers for the output of pipeline tasks: items, pairs, or just what an action needs.

Except for saved files, all outputs use the format of a job's results: a sequence of pickled
``([keys], [values])`` tuples. If the keys are omitted, the values are the items. Otherwise the
(key, value) pairs are the items.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Protocol

from msgspec.structs import replace

from map_reduce.errors import BadKeyError, BadPairError
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.outputs.result_writer import PART_COLUMNS_MAX, ResultWriter
from map_reduce.execution.seeding.placed import without_place
from map_reduce.execution.shuffle.fragments import load_fragments
from map_reduce.execution.shuffle.packing import (
    PackedItems,
    pack_items,
    pack_nested_rows,
    unpack_items,
)
from map_reduce.execution.shuffle.serialization import (
    dump_lists,
    dumps,
    explain_unpicklable,
    pickling_error,
)
from map_reduce.messages.work import OutputPart
from map_reduce.plan.places import digest_string
from map_reduce.system.files import delete_file
from map_reduce.util.native import compiled, kinds_of
from map_reduce.util.ordering import IncomparableError, select_top_k
from map_reduce.writers.columns import columns_from_names

if TYPE_CHECKING:
    from map_reduce.util.text_ranking import SortWitnesses

SAMPLED_KEYS_MAX = 512
SAMPLE_BYTES_MAX = 32 << 10

TABLE_ROWS_MIN = 64
"""Minimum number of items that justifies importing the modules for columnar encoding."""

_GOLDEN_RATIO = 0.6180339887498949
"""Constant that varies the positions of sampled keys.

Its multiples modulo 1 are evenly spread, so the sample does not follow a period in the input.
"""


class PairWriter(ResultWriter):
    """Writes keys and values."""

    def _explain_unpicklable(
        self, keys: list[Any], values: list[Any], error: Exception
    ) -> UserCodeFailure:
        for value in (*values, *keys):
            if reason := pickling_error(value):
                headline = explain_unpicklable(value, "value", reason)
                where = f"while storing {format_value(value)}"
                return UserCodeFailure(BadPairError, where, headline, unpicklable=True)
        return UserCodeFailure(BadPairError, "while storing its items", original=error)

    def _encode(self, keys: list[Any], values: list[Any]) -> bytes:
        return dump_lists(keys, values)


class ItemWriter(PairWriter):
    """Writes only the values of pairs. Packed values are unpacked when the output is unpickled.

    Args:
        is_for_table: whether to use a columnar encoding if possible (``writers/item_columns.py``).
    """

    def __init__(
        self,
        path: Path,
        *,
        digests: bool = True,
        is_packed: bool = False,
        is_for_table: bool = False,
    ) -> None:
        super().__init__(path, digests=digests)
        self._is_packed = is_packed
        self._is_for_table = is_for_table

    def _encode(self, keys: list[Any], values: list[Any]) -> bytes:
        if self._is_for_table and len(values) >= TABLE_ROWS_MIN:
            from map_reduce.writers.item_columns import pack_columns

            values = load_fragments(values)
            if columns := pack_columns(unpack_items(values) if self._is_packed else values):
                return dumps(([], columns))
        if self._is_packed and bytes in kinds_of(values):
            return dumps(([], PackedItems(load_fragments(values))))
        if compiled and (data := compiled.dump_fragments(values, dumps)):
            return data
        return dump_lists([], values)


class GroupWriter(ResultWriter):
    """Writes keys with their groups, whose items can be fragments."""

    def _encode(self, keys: list[Any], values: list[Any]) -> bytes:
        spliced = compiled.dump_fragments(values, dumps, keys) if compiled else None
        return spliced or super()._encode(keys, values)


class BatchWriter(ItemWriter):
    """Writes the batches for a call stage, and counts their items for that stage's progress bar."""

    _items = 0

    def flush(self) -> None:
        self._items += sum(len(without_place(batch)) for batch in self.values)
        super().flush()

    def finish(self) -> OutputPart:
        return replace(super().finish(), batched_items=self._items)


class ReversingWriter(ItemWriter):
    """Writes the values in reverse order, by buffering them in a temporary file."""

    def __init__(self, path: Path, **options: bool) -> None:
        super().__init__(path, **options)
        self._waiting_path = path.with_name(f"{path.name}.reversed")
        self._waiting: BinaryIO = open(self._waiting_path, "w+b")  # noqa: SIM115  see close()
        self._chunks: list[tuple[int, int]] = []  # (offset, length) in the temporary file

    def _encode(self, keys: list[Any], values: list[Any]) -> bytes:
        return super()._encode(keys, values[::-1])

    def _append(self, data: bytes) -> None:
        self._chunks.append((self._waiting.tell(), self._waiting.write(data)))

    def finish(self) -> OutputPart:
        self.flush()
        for offset, length in reversed(self._chunks):
            self._waiting.seek(offset)
            super()._append(self._waiting.read(length))
        return super().finish()

    def close(self) -> None:
        self._waiting.close()
        delete_file(self._waiting_path)
        super().close()


class PairSummary(Protocol):
    """Summarizes all pairs that a task stores, for the stage that reads its sample."""

    def add(self, keys: list[Any], values: list[Any]) -> None: ...

    def finish(self) -> tuple[Any, list[str]]:
        """Return a note for ``read_notes``, and names for the facts that it contains.

        If a stage has too many samples, the master keeps at least one with each name.
        """


class SamplingWriter(PairWriter):
    """Writes keys and values, and samples the keys at regular intervals.

    Args:
        summaries: each sees all pairs, and adds a note to the sample.
    """

    def __init__(
        self,
        path: Path,
        *,
        digests: bool = True,
        packs: bool = False,
        packs_nested: bool = False,
        summaries: Sequence[PairSummary] = (),
    ) -> None:
        super().__init__(path, digests=digests)
        self._summaries = summaries
        self._packs = packs
        self._pack = pack_nested_rows if packs_nested else pack_items
        self._sampled: list[Any] = []
        self._interval = 1
        self._seen = 0

    def flush(self) -> None:
        keys = self._list_keys()
        for summary in self._summaries:
            summary.add(keys, self.values)
        end = self._seen + len(keys)
        while (position := self._next_position()) < end:
            self._sampled.append(keys[max(0, position - self._seen)])
            if len(self._sampled) == SAMPLED_KEYS_MAX:
                self._halve_sample()
        self._seen = end
        super().flush()

    def _encode(self, keys: list[Any], values: list[Any]) -> bytes:
        if not self._packs:
            return dump_lists(keys, values)
        packed = self._pack(values)
        return dump_lists(keys, packed, apart=2 if kinds_of(packed) == {bytes} else 0)

    def _list_keys(self) -> list[Any]:
        return self.keys

    def _next_position(self) -> int:
        number = len(self._sampled)
        return int(self._interval * (number + number * _GOLDEN_RATIO % 1))

    def _halve_sample(self) -> None:
        pairs = range(len(self._sampled) // 2)
        self._sampled = [self._sampled[2 * at + round(at * _GOLDEN_RATIO % 1)] for at in pairs]
        self._interval *= 2

    def sample(self) -> OutputPart:
        while True:
            count = len(self._sampled)
            data = dump_lists(self._sampled, [self._interval] * count)
            if len(data) <= SAMPLE_BYTES_MAX:
                break
            self._halve_sample()
        if not self._summaries:
            return OutputPart(count, data, None)
        notes, facts = zip(*(summary.finish() for summary in self._summaries), strict=True)
        names = sorted(name for own in facts for name in own)
        if len(names) > PART_COLUMNS_MAX:
            names = [digest_string(" ".join(names)).hex()]
        # A weight of 0 distinguishes a note from a key.
        data += dump_lists([*notes], [0] * len(notes))
        return replace(OutputPart(count, data, None), columns=columns_from_names(names))


class CountingWriter(ResultWriter):
    """Counts the results and discards them."""

    def flush(self) -> None:
        self.records += len(self.keys)
        self.keys.clear()
        self.values.clear()


class TopKWriter(ItemWriter):
    """Writes the first ``count`` values in stable sort order. Each value is a (key, item) pair.

    Args:
        witnesses: selects further pairs to write. They never are among the first of all tasks, but
            they let the reader check the order of all keys.
    """

    def __init__(
        self,
        path: Path,
        count: int,
        reverse: bool,
        witnesses: SortWitnesses,
        *,
        digests: bool = True,
    ) -> None:
        super().__init__(path, digests=digests)
        self._witnesses = witnesses
        self._witness_pairs: list[Any] = []
        self._count = count
        self._reverse = reverse

    def flush(self) -> None:
        if len(self.values) >= 2 * self._count:
            self._keep_top_k()

    def _keep_top_k(self) -> None:
        if not self._witnesses.is_settled:
            added = self._witnesses.add([key for key, _ in self.values])
            self._witness_pairs += (self.values[at] for at in sorted(added))
        try:
            self.values[:] = select_top_k(self.values, self._count, self._reverse)
        except IncomparableError as error:
            raise UserCodeFailure(BadKeyError, "", f"the keys {error}") from error
        del self.keys[len(self.values) :]

    def finish(self) -> OutputPart:
        self._keep_top_k()
        best = {*map(id, self.values)}
        self.values += (pair for pair in self._witness_pairs if id(pair) not in best)
        self.keys[:] = [None] * len(self.values)
        super().flush()
        return super().finish()
