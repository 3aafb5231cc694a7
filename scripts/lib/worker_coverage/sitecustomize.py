"""Makes workers write their coverage. ``scripts/coverage`` has every process import this file.

coverage writes its data when a process exits, but workers and their fork server are killed. So a
worker writes before it reports the end of a task, and the fork server before each fork.
"""

import os
import sys
import threading


def is_measured_fork_server() -> bool:
    """Whether this is a fork server or one of its forks, and coverage has started in it."""
    return "coverage" in sys.modules and "child.forkserver" in " ".join(sys.orig_argv)


def write_data() -> None:
    # Unlike save(), this does not finish the file, so it can be repeated.
    sys.modules["coverage"].Coverage.current().get_data()


def patch_worker() -> None:
    from map_reduce.workers.child import worker

    send = worker.NodeConnection.send
    run_watcher = worker.WorkerProcess._run_watcher

    def write_and_send(connection: worker.NodeConnection, message: worker.FromWorker) -> None:
        if isinstance(message, worker.Ended):
            write_data()
        send(connection, message)

    def run_traced_watcher(process: worker.WorkerProcess) -> None:
        sys.settrace(threading.gettrace())  # only the threads of `threading` do this themselves
        run_watcher(process)

    worker.NodeConnection.send = write_and_send
    worker.WorkerProcess._run_watcher = run_traced_watcher


if is_measured_fork_server():
    os.register_at_fork(before=write_data, after_in_child=patch_worker)
