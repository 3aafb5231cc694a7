"""Experiments on the failure detector and the membership view, using the ring simulator.

``python -m simulation.membership CLAIM`` runs one of them::

    suspicion.py    false deaths under pauses, one-way links and loss, compared with plain SWIM
    view.py         the fraction of one-hop lookups under churn
    healing.py      recovery from false verdicts, partitions, and deaths during startup
"""
