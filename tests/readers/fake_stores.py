"""Store clients over mock file systems. They use no network, thread or event loop."""

from concurrent.futures import Future
from types import SimpleNamespace
from unittest.mock import Mock

from map_reduce.messages.splits import Storage
from map_reduce.readers.storage.store import RemoteStore


def run(coroutine):
    """Return the result of a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("the coroutine was suspended")


def as_future(function, *arguments):
    future = Future()
    try:
        future.set_result(function(*arguments))
    except Exception as error:  # noqa: BLE001  the future raises it again
        future.set_exception(error)
    return future


class MockFiles(SimpleNamespace):
    """A file system whose methods are created as mocks on first use."""

    async_impl = False
    ls = None

    def __getattr__(self, name):
        return vars(self).setdefault(name, Mock())

    def _strip_protocol(self, address):
        return address if address.startswith("http") else address.partition("://")[2]

    def split_path(self, path):
        bucket, _, key = path.partition("/")
        return bucket, key, None


def connect(files):
    return SimpleNamespace(first=files, call=lambda use: as_future(use, files))


def make_store(address="x://b/f", kind=RemoteStore, files=None, **methods):
    store = kind(connect(files or MockFiles(**methods)), address, Storage())
    store.run = lambda coroutine: as_future(run, coroutine)
    return store


def failure(kind=Exception, cause=None, **attributes):
    error = kind("failed")
    error.__cause__ = cause
    vars(error).update(attributes)
    return error


def s3_failure(status, code=""):
    response = {"ResponseMetadata": {"HTTPStatusCode": status}, "Error": {"Code": code}}
    return failure(PermissionError, failure(response=response))
