"""Workers have names and numbers, like the workers of the standard library's pools."""

import os

import pytest
from waiting import eventually

from map_reduce import ServerInterface
from map_reduce.errors import WorkerDiedError


@pytest.mark.long
def test_replacement_worker_reuses_name_of_crashed_worker(tmp_path_factory):
    def meet(folder):
        import multiprocessing

        if folder is None:
            os._exit(1)
        (folder / str(os.getpid())).touch()
        eventually(lambda: len(os.listdir(folder)) == 2)
        process = multiprocessing.current_process()
        return process.name, process._identity

    with ServerInterface("embedded", slots=2, quiet=True) as server, server.executor() as executor:
        assert isinstance(executor.submit(meet, None).exception(), WorkerDiedError)
        folder = tmp_path_factory.mktemp("meeting")
        futures = [executor.submit(meet, folder) for _ in range(2)]
        assert {future.result() for future in futures} == {("Worker-1", (1,)), ("Worker-2", (2,))}
