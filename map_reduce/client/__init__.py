"""The part of the library that runs in the user's script.

Start with ``server_interface.py``. Each part imports only from the rows below it::

    pool.py, server_interface.py    the public entry points
    bootstrap.py, dashboard/        the choice of a cluster; the web dashboard
    executors/                      Pool, the executor and the joblib backend
    loops/                          server.map
    pipeline/                       server.read, with its steps, actions and planner
    jobs/                           submits and monitors jobs
    cache/, results/                plans cache reuse; fetches and saves results
    inputs/                         turns files and items into splits
    checks/, history/               checks before a run; past jobs
    cluster/                        queries the nodes and their health
    explain.py                      the report of a job
    reporting/                      progress bars, warnings and errors
    progress.py                     the progress of a job
"""
