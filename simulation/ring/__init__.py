"""A deterministic simulator of a Chord ring under faults, in one thread and in virtual time.

It runs the procedures of ``map_reduce.dht.ring`` unchanged. Read the modules in this order::

    plan.py        generates a run's events: joins, lookups and faults
    judge.py       checks the invariants after every step, and after the last fault
    detectors.py   failure detectors that are never wrong
    process.py     one node, with its maintenance loop
    settled.py     builds a converged ring directly, without simulating the joins
    trace.py       formats messages and states for traces
    world.py       all members and their network
    run.py         runs a plan and checks the outcome
    mutants.py     variants that each omit one rule, to prove that the judge detects bugs

``explore.py`` is a model checker that tries every interleaving of a small ring instead, using the
states of ``small_member.py`` and the steps of ``small_ring.py``.

See ``python -m simulation --help`` for how to run seeds.
"""
