"""Failures that are reported after the script's main thread has finished.

Some modules of the standard library cannot be imported from then on.
"""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

PREAMBLE = """
import os, threading
from map_reduce import ServerInterface

server = ServerInterface(slots=1, quiet=True)

def print_error(call):
    try:
        call()
    except Exception as error:
        print(type(error).__name__)

def after_main_thread(call):
    def run():
        threading.main_thread().join()
        print_error(call)
    threading.Thread(target=run).start()
"""

SCRIPTS = {
    "executor without shutdown": (
        "executor = server.executor()\nprint_error(executor.submit(os._exit, 3).result)",
        "WorkerDiedError",
    ),
    "worker dies during exit": (
        "future = server.executor().submit(os._exit, 3)\n"
        "future.add_done_callback(lambda done: print_error(done.result))",
        "WorkerDiedError",
    ),
    "loop in a thread": (
        "after_main_thread(lambda: list(server.map(int, ['x'])))",
        "MapError",
    ),
    "pipeline in a thread": (
        "after_main_thread(server.read(['x']).map(int).collect)",
        "MapError",
    ),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_failure_during_exit_keeps_its_error_and_prints_no_traceback(name):
    script, error = SCRIPTS[name]
    command = [sys.executable, "-c", PREAMBLE + script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.stdout, done.stderr) == (f"{error}\n", "")
