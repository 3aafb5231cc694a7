"""Runs jobs on a simulated cluster, in virtual time.

All simulated nodes run in the test's process.

Read in this order::

    world.py      hosts, the network and the clock
    plan.py       the faults of a run, drawn from a seed
    driver.py     executes the effects of a node's steps in that world
    node.py       a node with its masters and attempts; pool.py stands in for its workers
    work.py       what attempts compute; cluster.py has the state that all nodes share
    run.py        runs one plan, and checks the outcome
"""
