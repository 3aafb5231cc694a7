"""Stores records, which are small, mutable values that are replicated by majority consensus.

Nodes hold the replicas, and both nodes and clients propose changes.

Records are CASPaxos registers that keep their configuration inside the value; see
``docs/internals/records.md`` for the guarantees and the reasons. Read in this order::

    record.py         how a record is named and created
    paxos.py          the acceptor and the proposer; quorums.py counts majorities
    service.py        runs the proposer on a node or a client; parallel.py sends its requests
    replica.py        runs the acceptor on a node; store.py and disk_store.py keep its state
    lease.py          lets one master at a time change a record
    effects.py        the effects through which other procedures access records
    repair.py         replaces lost members (repair_plan.py), and deletes records (tombstones.py)
"""
