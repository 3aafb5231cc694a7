"""Simulate a ring under faults, on one thread and in virtual time; one seed decides everything.

The simulator runs the procedures of ``map_reduce.dht.ring`` unchanged. Read it in this order::

    plan.py        the events of a run, as data: joins, lookups, faults
    judge.py       checks the invariants after every step, and after quiet
    detectors.py   failure detectors that are never wrong
    process.py     one node, with its maintenance loop
    settled.py     a ring in its state after a long quiet time, without the way there
    trace.py       messages and states as readable lines
    world.py       all members
    run.py         carries out and judges a plan
    mutants.py     the protocol without one of its rules, to prove that the judge finds errors

``explore.py`` checks every interleaving of a small ring instead, with the states of
``small_member.py`` and the steps of ``small_ring.py``.

``python -m simulation --help`` shows how to run seeds.
"""
