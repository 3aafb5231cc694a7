"""A deterministic simulator of block storage under faults, in one thread and in virtual time.

It extends ``simulation.ring`` with nodes that have disks and run the production block repair
(``map_reduce/dht/blocks/repair.py``). Read the modules in this order::

    plan.py      generates a run's events: writes, reads, finished jobs and faults
    disk.py      a disk, and the block store that a process opens on it
    process.py   a node
    user.py      clients and worker processes that store and read blocks
    world.py     all nodes and their disks
    judge.py     checks invariants when a copy is added or removed, and after the last fault
    run.py       runs a plan and checks the outcome
    mutants.py   variants that each omit one rule, to prove that the judge detects bugs

See ``python -m simulation.blocks --help`` for how to run seeds.
"""
