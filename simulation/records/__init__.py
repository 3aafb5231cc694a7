"""A deterministic simulator of replicated records under faults, in one thread and in virtual time.

It runs the acceptors and proposers of ``map_reduce.dht.records`` unchanged. Read the modules in
this order::

    plan.py      generates a run's events: operations, reconfigurations and faults
    world.py     the nodes that replicate a record, and their disks
    judge.py     checks the protocol's invariants after every step
    run.py       runs a plan and checks the outcome
    explore.py   a model checker for every interleaving of a few proposers and replicas
    mutants.py   variants that each omit one rule, to prove that the judge detects bugs

``simulation/linearizability.py`` checks the histories. See
``python -m simulation.records --help`` for how to run seeds.
"""
