"""Simulate records under faults, on one thread and in virtual time; one seed decides everything.

The simulator runs the acceptors and proposers of ``records`` unchanged. Read it in this order::

    plan.py             the events of a run, as data: operations, changes of members, faults
    world.py            the nodes of a record, and their disks
    judge.py            checks the invariants of records after every step
    run.py              carries out and judges a plan
    explore.py          every order in which a few proposers and replicas can act
    mutants.py          the protocol without one of its rules, to prove that the judge finds errors

``map_reduce/testing/linearizability.py`` checks histories.
``python -m simulation.records --help`` shows how to run seeds.
"""
