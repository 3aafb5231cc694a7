"""Opens the local stores of a node.

They are in its data folder, or else in memory and in its temporary folder. Most nodes in scripts
have no data folder, and do not import what only that needs.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from map_reduce.dht.blocks.disk_space import DiskSpaceMonitor
from map_reduce.dht.blocks.disk_store import KEPT, DiskBlockStore, delete_leftovers
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.dht.blocks.tiered_store import TieredBlockStore
from map_reduce.dht.records.store import MemoryRecordStore, RecordStore
from map_reduce.server.configs import NodeConfig
from map_reduce.util.data_folder import choose_data_folder, make_private
from map_reduce.util.scratch import ScratchFolder

if TYPE_CHECKING:
    from map_reduce.dht.blocks.upload_cache import KeptParts
    from map_reduce.scheduling.runner.restart_state import RestoredJobs


def resolve_data_folder(config: NodeConfig) -> NodeConfig:
    """Return the settings with the folder that really holds the data. Its path is absolute, because
    worker processes get paths below it, and have another working folder."""
    if config.data_folder is None:
        return config
    return replace(config, data_folder=choose_data_folder(config.data_folder.absolute()))


def open_blocks(config: NodeConfig, scratch: ScratchFolder, *, alone: bool) -> BlockStore:
    """Open the node's blocks, including those that its folder already has.

    Raises:
        ConfigError: the folder cannot be used.
    """
    if config.data_folder is not None:  # data that has to last cannot be in memory
        keep_mb = 0 if alone else config.disk_keep_mb  # a script has no other place for its data
        return DiskBlockStore(config.data_folder, temporary=False, keep_mb=keep_mb)
    disk = DiskBlockStore(scratch.path / "blocks", temporary=True)
    return TieredBlockStore(disk, memory_bytes_max=config.memory_blocks_mb_max << 20)


def open_kept_parts(folder: Path, room: DiskSpaceMonitor, now_s: Callable[[], float]) -> KeptParts:
    """Open a store for the uploads of scripts. ``folder`` is on the disk of the node's blocks."""
    from map_reduce.dht.blocks.upload_cache import KeptParts

    kept = KeptParts(DiskBlockStore(folder / KEPT, temporary=True), room.spare_bytes, now_s)
    room.make_room = kept.make_room
    return kept


def open_restored_jobs(
    data_folder: Path | None, store: BlockStore, now_s: Callable[[], float]
) -> RestoredJobs | None:
    """Find the work on jobs that the data folder has; None if there is no such folder.

    Raises:
        ConfigError: the folder cannot be used.
    """
    if data_folder is None:
        return None
    from map_reduce.scheduling.runner.restart_state import DiskAttemptLog, RestoredJobs

    assert isinstance(store, DiskBlockStore)
    return RestoredJobs(store, store.map_outputs(), DiskAttemptLog(data_folder / "attempts"), now_s)


def open_records(data_folder: Path | None) -> RecordStore:
    """Open the records of this node's replica; the next node in the same folder continues them.

    Raises:
        ConfigError: the folder cannot be used.
    """
    if data_folder is None:
        return MemoryRecordStore()
    from map_reduce.dht.records import disk_store

    make_private(data_folder)
    # What a full disk holds can be useless after a restart, and records need a little room.
    return disk_store.open_records(data_folder / "records", lambda: delete_leftovers(data_folder))
