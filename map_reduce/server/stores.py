"""Opens a node's local stores.

The stores are in the node's data folder if it has one, and otherwise in memory and in its temporary
folder. Most embedded nodes have no data folder, so the modules for persistent storage are imported
lazily.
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
from map_reduce.util.data_folder import choose_data_folder, exclude_other_users, make_private
from map_reduce.util.scratch import ScratchFolder

if TYPE_CHECKING:
    from map_reduce.dht.blocks.upload_cache import UploadCache
    from map_reduce.scheduling.runner.restart_state import RestoredJobs


def resolve_data_folder(config: NodeConfig) -> NodeConfig:
    """Return the config with ``data_folder`` set to the folder that actually holds the data.

    The path is absolute, because paths inside it are passed to workers, which have a different
    working directory.
    """
    if config.data_folder is None:
        return config
    return replace(config, data_folder=choose_data_folder(config.data_folder.absolute()))


def open_blocks(config: NodeConfig, scratch: ScratchFolder, *, alone: bool) -> BlockStore:
    """Open the node's block store, including any blocks that are already in its data folder.

    Raises:
        ConfigError: the folder cannot be used.
    """
    # Persistent blocks must be on disk, so there is no memory tier.
    if config.data_folder is not None:
        # An embedded node reserves no free space, because the script's data cannot go anywhere
        # else.
        keep_mb = 0 if alone else config.disk_keep_mb
        return DiskBlockStore(config.data_folder, temporary=False, keep_mb=keep_mb)
    disk = DiskBlockStore(scratch.path / "blocks", temporary=True)
    return TieredBlockStore(disk, memory_bytes_max=config.memory_blocks_mb_max << 20)


def open_upload_cache(
    folder: Path, room: DiskSpaceMonitor, now_s: Callable[[], float]
) -> UploadCache:
    """Open the cache for scripts' uploads. ``folder`` is on the same disk as the node's blocks."""
    from map_reduce.dht.blocks.upload_cache import UploadCache

    kept = UploadCache(DiskBlockStore(folder / KEPT, temporary=True), room.spare_bytes, now_s)
    room.make_room = kept.make_room
    return kept


def open_restored_jobs(
    data_folder: Path | None, store: BlockStore, now_s: Callable[[], float]
) -> RestoredJobs | None:
    """Load the map outputs and attempt logs from disk. Return None without a data folder.

    Raises:
        ConfigError: the folder cannot be used.
    """
    if data_folder is None:
        return None
    from map_reduce.scheduling.runner.restart_state import DiskAttemptLog, RestoredJobs

    assert isinstance(store, DiskBlockStore)
    return RestoredJobs(store, store.map_outputs(), DiskAttemptLog(data_folder / "attempts"), now_s)


def open_records(data_folder: Path | None) -> RecordStore:
    """Open the node's record store. With a data folder, the records survive a restart.

    Raises:
        ConfigError: the folder cannot be used.
    """
    if data_folder is None:
        return MemoryRecordStore()
    from map_reduce.dht.records import disk_store

    make_private(data_folder)
    exclude_other_users(data_folder)
    # Records need a little free space. If the disk is full, delete the leftovers of the previous
    # run, which may no longer be needed.
    return disk_store.open_records(data_folder / "records", lambda: delete_leftovers(data_folder))
