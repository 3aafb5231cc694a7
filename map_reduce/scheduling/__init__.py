"""Schedules jobs and loops, and runs their attempts on nodes.

This package runs on nodes, except that a loop's scheduler runs in its script. Start with
``jobs/scheduler.py``, then read ``master/master.py``::

    jobs/        decides what a master does next: events in, effects out
    loops/       schedules a loop in its script, and runs the loop's attempts on a node
    master/      runs the masters of a node's jobs, and takes over from failed masters
    runner/      runs the attempts that masters send to a node
    history/     records finished jobs
    effects.py   the effects through which masters and task runners do I/O

There is no head node. A job's state, its *ledger*, is stored in records (``dht/records/``), so
another node can replace a lost master::

    <id>               the job's task boundaries and outcome; the record's lease names the master
    <id>/maps/<n>      shard n of the map tasks: the winning attempts, and where their outputs are
    <id>/finals/<n>    shard n of the tasks whose outputs are the result
"""
