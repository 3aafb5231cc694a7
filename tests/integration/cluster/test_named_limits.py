"""When a worker exceeds a resource limit, the error names the limit."""

import os

import pytest

from map_reduce import Options, ServerInterface, per_worker
from map_reduce.errors import MapReduceError

pytestmark = [pytest.mark.long, pytest.mark.linux]

LIMITED = Options(memory_mb_max=128)


def allocate(_=None):
    return len(bytearray(1 << 30))


def open_many(_):
    return len([os.open(os.devnull, os.O_RDONLY) for _ in range(200)])


def write_much(path):
    path.write_bytes(bytes(2 << 20))


@pytest.fixture(scope="module")
def server():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MR_WORKER_OPEN_FILES_MAX", "100")
        patch.setenv("MR_WORKER_FILE_MB_MAX", "1")
        with ServerInterface("embedded", slots=1, quiet=True) as server:
            yield server


def test_memory_error_in_function_or_setup_names_the_limit(server):
    model = per_worker(lambda: allocate())
    for function in (allocate, lambda _: model()):
        with pytest.raises(MapReduceError, match=r"can use 128 MiB.*memory_mb_max"):
            list(server.map(function, [1], options=LIMITED))


def test_memory_error_in_executor_call_names_the_limit(server):
    with server.executor(options=LIMITED) as executor:
        error = executor.submit(allocate).exception()
    assert "can use 128 MiB" in str(error.__cause__)


def test_file_size_and_open_file_errors_name_their_limits(server, tmp_path):
    with pytest.raises(MapReduceError, match=r"1 MiB.*MR_WORKER_FILE_MB_MAX"):
        list(server.map(write_much, [tmp_path / "large"]))
    with pytest.raises(MapReduceError, match=r"100 files.*MR_WORKER_OPEN_FILES_MAX"):
        list(server.map(open_many, [1]))
