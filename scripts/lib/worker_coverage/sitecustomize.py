"""Make workers write their coverage data. Under ``scripts/coverage``, every process imports this.

coverage normally writes its data when a process exits, but workers and their fork server are
killed. A worker therefore writes its data before it reports that a task has finished, and the fork
server writes before each fork.
"""

import os
import sys
import threading


def is_measured_fork_server() -> bool:
    """Return whether this process is a fork server or one of its forks, with coverage running."""
    return "coverage" in sys.modules and "child.forkserver" in " ".join(sys.orig_argv)


def write_data() -> None:
    # Unlike save(), get_data() does not finalize the file, so it can be called repeatedly.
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
        # Only threads started by `threading` install the trace function automatically.
        sys.settrace(threading.gettrace())
        run_watcher(process)

    worker.NodeConnection.send = write_and_send
    worker.WorkerProcess._run_watcher = run_traced_watcher


if is_measured_fork_server():
    os.register_at_fork(before=write_data, after_in_child=patch_worker)
