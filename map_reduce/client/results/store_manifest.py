"""Implements a save's manifest in a remote store, using conditional writes instead of locks.

A save holds the manifest as long as the manifest contains what that save last wrote. The contents
of each write are unique, and a write succeeds only if nobody else has written in between. So once a
slow save has been presumed dead and taken over, it can no longer commit its files.
"""

from __future__ import annotations

import json
import logging
import os
import threading
import time
from collections.abc import Callable, Collection, Mapping

from map_reduce.client.inputs.discovery.saved_folders import MANIFEST, parse_manifest
from map_reduce.readers.storage import conditional_writes, hdfs, uploads
from map_reduce.readers.storage.file_status import strong_version
from map_reduce.readers.storage.store import RemoteStore

log = logging.getLogger(__name__)

ABANDONED_AFTER_S = 5.0
"""A save is presumed dead if its folder has not changed for this many seconds."""

HEARTBEAT_S = 1.0

HEARTBEAT = f"{MANIFEST}.00000000.unfinished"
"""Name of the heartbeat file, which a long-running save rewrites periodically.

All releases ignore files with such a name.
"""

_LOST = (
    "another save has taken the folder over, because this save's lock expired or the store "
    "has no conditional writes"
)

contested: dict[str, Collection[str]] = {}
"""The file names in the last manifest that this process took over, by folder URL."""


class StoreManifest:
    """A :class:`Manifest` for a folder in a remote store.

    Args:
        list_files: returns all files in the folder, each with a stamp that changes on every write.
    """

    def __init__(self, store: RemoteStore, list_files: Callable[[], Mapping[str, str]]) -> None:
        self._store = store
        self._list_files = list_files
        self._folder = store.path.rstrip("/")
        self._key = f"{self._folder}/{MANIFEST}"
        self._text = b""
        self._version: str | None = None
        self._closed = threading.Event()

    def acquire(self) -> bool:
        try:
            if MANIFEST not in (files := self._list_files()):
                self._put((), None)
            elif not self._take_over(files):
                return False
        except (FileExistsError, FileNotFoundError):
            # Another save has just started or finished.
            return False
        self._closed.clear()
        self._heartbeat_thread = threading.Thread(
            target=self._send_heartbeats, name="map-reduce-save", daemon=True
        )
        self._heartbeat_thread.start()
        return True

    def read(self) -> Collection[str]:
        if names := parse_manifest(self._text):
            # Rewrite the manifest, so that a delayed write that is still in flight cannot overwrite
            # this list.
            self.write(names)
        return names

    def write(self, names: Collection[str]) -> None:
        self.check_held()
        try:
            self._put(names, self._version)
        except (FileExistsError, FileNotFoundError):
            raise OSError(_LOST) from None

    def delete(self) -> None:
        self.close()
        unfinished = filter(hdfs.is_unfinished, self._list_files())
        keys = [f"{self._folder}/{name}" for name in unfinished]
        conditional_writes.delete(self._store, keys, self.check_held)
        self.check_held()
        conditional_writes.delete_if_version(self._store, self._key, self._version)

    def close(self) -> None:
        self._closed.set()
        self._heartbeat_thread.join()

    def check_held(self) -> None:
        """Raise OSError if another save has taken the manifest over."""
        if not self._is_stored(self._text):
            raise OSError(_LOST)

    def _take_over(self, files: Mapping[str, str]) -> bool:
        version = self._fetch_version()
        names = parse_manifest(self._store.call("cat_file", self._key))
        until_s = time.monotonic() + ABANDONED_AFTER_S
        while time.monotonic() < until_s:
            time.sleep(0.5)
            if self._list_files() != files:
                return False
        self._put(names, version)
        # The other save might be alive, with in-flight requests that write or delete these files.
        contested[self._store.address] = names
        uploads.abort_uploads(self._store, self._folder, names.__contains__)
        return True

    def _put(self, names: Collection[str], version: str | None) -> None:
        text = f"save {os.urandom(16).hex()}\n{json.dumps([*names])}\n".encode()
        try:
            self._version = conditional_writes.write_if_version(
                self._store, self._key, text, version
            )
        except FileExistsError:
            version = self._fetch_version()
            if not self._is_stored(text):
                raise
            # The first attempt was applied, but its response was lost.
            self._version = version
        self._text = text

    def _is_stored(self, text: bytes) -> bool:
        """Return whether the manifest contains ``text``, by fetching only its unique first line."""
        first_line = text.partition(b"\n")[0]
        try:
            head: bytes = self._store.call("cat_file", self._key, start=0, end=len(first_line))
        except FileNotFoundError:
            return False
        except PermissionError:
            # A user with write-only access must still be able to save.
            return text == self._text
        return head.startswith(first_line)

    def _fetch_version(self) -> str:
        return strong_version(self._store.call("info", self._key))

    def _send_heartbeats(self) -> None:
        while not self._closed.wait(HEARTBEAT_S):
            try:
                self.check_held()
                self._store.start_request(
                    "pipe_file", f"{self._folder}/{HEARTBEAT}", os.urandom(8)
                ).wait()
            except Exception as error:  # noqa: BLE001  the next heartbeat might succeed
                log.info("cannot renew the lock on the output folder: %s", type(error).__name__)
