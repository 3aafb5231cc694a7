"""Runs jobs on a simulated cluster, in virtual time.

All simulated nodes run in the test's process.

Read in this order::

    world.py      simulates hosts, the network and the clock
    plan.py       generates the faults of a run from a seed
    driver.py     executes the effects of a node's procedures in virtual time
    node.py       assembles a node with its masters and task runner; pool.py fakes its workers
    work.py       computes the outcomes of attempts; cluster.py holds the nodes' shared state
    run.py        runs one plan, and checks the outcome
"""
