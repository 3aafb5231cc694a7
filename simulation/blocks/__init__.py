"""Simulate rings with blocks under faults, on one thread and in virtual time, from one seed.

The ring is that of ``simulation.ring``; its nodes have disks, and run the repair of a real node
(``map_reduce/dht/blocks/repair.py``). Read it in this order::

    plan.py      the events of a run, as data: puts, reads, ends of jobs, faults
    disk.py      a disk, and the store that a process opens on it
    process.py   a node
    user.py      clients and worker processes that store and read blocks
    world.py     all nodes, and their disks
    judge.py     checks whenever a copy is added or removed, and after quiet
    run.py       carries out and judges a plan
    mutants.py   the block layer without one of its rules, to prove that the judge finds errors

``python -m simulation.blocks --help`` shows how to run seeds.
"""
