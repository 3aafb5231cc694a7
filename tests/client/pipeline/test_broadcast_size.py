"""The size rules that determine whether a join side is broadcast."""

from types import SimpleNamespace

import pytest

from map_reduce.execution.shuffle.serialization import dump_lists
from map_reduce.scheduling.jobs import stages


@pytest.mark.parametrize(
    ("size_mb", "memories_mb", "fits"),
    [(10, [4000, 4000], True), (10, [4000, 128], False), (65, [4000, 4000], False)],
)
def test_side_is_broadcast_only_if_small_enough_for_every_worker(size_mb, memories_mb, fits):
    ending = SimpleNamespace(parts=[SimpleNamespace(size_bytes=size_mb << 20, records=1000)])
    ledger = SimpleNamespace(
        map_tasks=lambda: memories_mb,
        counts_of=lambda memory_mb: SimpleNamespace(memory_bytes_max=memory_mb << 20),
    )
    assert stages._fits_every_worker(ending, ledger) is fits


def test_column_names_are_stored_once_for_many_rows():
    rows = [{"customer_id": number} for number in range(100)]
    assert dump_lists([*range(100)], rows).count(b"customer_id") == 1
