"""The client that ``kill_matrix.py`` kills: a process of its own.

    python benchmarks/run.py faults/kill_matrix_client FOLDER POINT HOST:PORT

It submits the job of ``pausing_job.py``, which waits at POINT, writes the job's id to FOLDER/job,
and waits for the end of the job. Then it waits to be killed, which can take long. It fetches
results only if POINT is ``fetch``, because completely fetched results are released.
"""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path

from faults import pausing_job
from map_reduce import ServerInterface

LIFE_S_MAX = 600.0


def main() -> None:
    folder, point, address = sys.argv[1:]
    at = pausing_job.PausePoints(Path(folder), point, os.getpid())
    with ServerInterface(address, quiet=True) as server:
        job = server.startup(pausing_job.items(), *pausing_job.functions(at))
        unfinished = Path(folder, "job.part")
        unfinished.write_text(job.id)
        unfinished.rename(Path(folder, "job"))
        if point == "fetch":
            job.result()
        job.wait()
        threading.Event().wait(LIFE_S_MAX)


if __name__ == "__main__":
    main()
