"""Advances PostgreSQL's sequences past the ids that a load has given."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import REGCLASS

from map_reduce.sql.backends.writer import LoadedColumn, TableName
from map_reduce.sql.staged_batch import ReadBatches, StagedBatch

log = logging.getLogger(__name__)

_DRAWS_MAX = 10_000_000
"""The maximum number of calls of nextval, which take a few seconds."""

_SETVAL_STEPS_MIN = 10_000
"""Across a shorter distance, other clients could overtake setval, which would then go backwards."""

# A default that computes its value from nextval has no id that the sequence could be set to.
_SEQUENCES = sa.text("""
SELECT attname, CAST(CAST(seqrelid AS regclass) AS text) AS name, seqincrement, seqmin, seqmax,
    COALESCE(CAST(pg_sequence_last_value(seqrelid) AS numeric) + seqincrement, seqstart) AS next_id,
    has_sequence_privilege(seqrelid, 'UPDATE') AS can_set,
    has_sequence_privilege(seqrelid, 'USAGE, UPDATE') AS can_draw
FROM pg_attribute LEFT JOIN pg_attrdef d ON adrelid = attrelid AND adnum = attnum
CROSS JOIN LATERAL (
    SELECT objid FROM pg_depend WHERE classid = CAST('pg_class' AS regclass) AND deptype = 'i'
        AND refclassid = classid AND refobjid = attrelid AND refobjsubid = attnum
    UNION SELECT refobjid FROM pg_depend WHERE classid = d.tableoid AND objid = d.oid
        AND pg_get_expr(adbin, adrelid) =
            'nextval(' || quote_literal(CAST(refobjid AS regclass)) || '::regclass)'
) AS used (id) JOIN pg_sequence ON seqrelid = id
WHERE attrelid = to_regclass(:quoted) AND attname = ANY(CAST(:names AS text[])) AND NOT seqcycle
    AND has_sequence_privilege(seqrelid, 'SELECT, USAGE')
""")

_DRAW = sa.text(
    "SELECT count(nextval(CAST(:name AS regclass))) FROM generate_series(1, CAST(:steps AS int))"
)


@contextmanager
def advance_sequences(
    connection: sa.Connection,
    table: TableName,
    columns: Sequence[LoadedColumn],
    read_batches: ReadBatches,
) -> Iterator[ReadBatches]:
    """Yield a ``read_batches`` that records the ids, and advance their sequences afterwards."""
    names = [column.name for column in columns if column.described.type.kind == "int"]
    sequences = connection.execute(_SEQUENCES, {"quoted": table.quoted, "names": names}).all()
    extremes: dict[Any, list[int]] = {sequence: [] for sequence in sequences}

    def read_and_record() -> Iterator[StagedBatch]:
        for batch in read_batches():
            for sequence, found in extremes.items():
                ids = _read_ids(batch, sequence.attname, sequence.seqmin, sequence.seqmax)
                # An id at the sequence's end is a placeholder, and would leave no id to generate.
                end = sequence.seqmax if sequence.seqincrement > 0 else sequence.seqmin
                if ids := [one for one in ids if one != end]:
                    found += min(ids), max(ids)
            yield batch

    yield read_and_record
    for sequence, found in extremes.items():
        if found:
            _advance(connection, sequence, max(found) if sequence.seqincrement > 0 else min(found))


def _read_ids(batch: StagedBatch, column: str, lowest: int, highest: int) -> list[int]:
    if column not in batch.names:
        return []
    index = batch.names.index(column)
    cells = (row.split("\t", index + 1)[index] for row in batch.rows)
    ids = (int(cell) for cell in cells if cell != r"\N")
    return [one for one in ids if lowest <= one <= highest]


def _advance(connection: sa.Connection, sequence: Any, last_id: int) -> None:
    """Make a row of ``_SEQUENCES`` generate only ids beyond ``last_id``."""
    steps = (last_id - int(sequence.next_id)) // sequence.seqincrement + 1
    if steps <= 0:
        return
    name = sa.cast(sa.literal(sequence.name), REGCLASS)
    if sequence.can_draw:
        # The sequence can have moved during the load.
        drawn = connection.execute(sa.select(sa.func.nextval(name))).scalar_one()
        steps = (last_id - drawn) // sequence.seqincrement
        if sequence.can_set and steps >= _SETVAL_STEPS_MIN:
            target = sa.cast(drawn + steps * sequence.seqincrement, sa.BigInteger)
            connection.execute(sa.select(sa.func.setval(name, target)))
            return
        if steps <= _DRAWS_MAX:
            connection.execute(_DRAW, {"name": sequence.name, "steps": max(steps, 0)})
            return
    # The table is right, and the role's own INSERT would leave the sequence behind too.
    log.warning(
        "the loaded ids have passed the sequence %s, so a later insert can repeat one of them. "
        "Grant this role UPDATE on the sequence, which lets a load advance it",
        sequence.name,
    )
