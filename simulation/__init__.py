"""Simulate rings under faults, on one thread and in virtual time; one seed decides everything.

The simulator runs the procedures of ``ring`` unchanged, and replaces only threads and the network.
All simulators share one world, with its time, network and hosts. It is installed, for users' own
jobs: ``map_reduce/testing/simulator/world.py``. Read it first, and then::

    plan.py       draws the events of a run: joins, lookups, faults
    process.py    one node: the maintenance loop
    settled.py    a ring in its state after a long quiet time, without the way there
    world.py      all members
    judge.py      checks the invariants after every step, and after quiet
    run.py        carries out and judges a plan
    membership/   measures the failure detector and the membership view
    small_member.py, small_ring.py, explore.py    every interleaving of a small ring
    mutants.py    the protocol without one of its rules, to prove that the judge finds errors

``blocks`` adds disks and blocks to the ring, and ``together.py`` adds records and jobs to those.
``registers`` simulates only records, and ``jobs`` runs only jobs. ``command.py`` has what all
command lines share.
"""
