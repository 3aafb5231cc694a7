"""Runs jobs without a head node: their state is in the ring, and lost masters are replaced.

A job's state is in records of the ring (``records``), its *ledger*::

    <id>                the job itself: how it was cut, and how it ended; its lease names the master
    <id>/maps/<n>       shard n of the map tasks: which attempt won each, where its output is
    <id>/finals/<n>     shard n of the tasks whose outputs are the result

The parts of the package::

    scheduling/    decides what a master does next: events in, effects out
    master/        runs the masters of a node's jobs, and takes over from silent ones
    executor/      runs the attempts that masters send to a node
    history/       remembers ended jobs
    steps.py       the effects by which masters and executors reach the outside
"""
