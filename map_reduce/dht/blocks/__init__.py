"""Stores immutable blocks on the ring, and keeps enough copies of them.

Nodes run this package, and clients use it to store and read blocks. Start with ``transfer.py``.

A block is immutable data with a name and a digest, and is transferred in chunks (``transfer.py``).
The procedures only make decisions, and yield an effect for everything that involves stored data or
time. They hold no data themselves, so the simulator can run the same code on simulated disks.

The life of a stored block
==========================

A block belongs on its replica group: the owner of its name and the following members, five in total
(``dht/ring/placement.py``). As members join and leave, the copies must move. Each member applies
three rules independently, both periodically and after any change of its neighbours::

    arc      The OWNER of an arc ensures that all members of its group hold the same blocks in that
             arc. It fetches the blocks that only others have, and sends them their missing blocks.
    strays   A member that holds a block OUTSIDE the block's group offers it to the owner, and
             deletes it once the whole group has confirmed having a copy.
    leaving  A member that LEAVES sends its blocks to the members that will replace it.

The rules require only a member's neighbours and lookups. Whatever the ring's history, the second
rule moves every block on a live member to its owner, and the first rule distributes it from there
to the group. Only one member is responsible for each arc, so each missing copy is sent once. A new
member owns an arc but has none of its blocks until the first rule has fetched them. Meanwhile, the
previous owner still has the blocks, and readers fall back on it.

An *intermediate* block holds data between two stages of a job. It needs copies on only three of the
five members, and any three will do. The same rules apply, but copying stops at that number.

Comparing is cheap if nothing is missing: two members exchange one digest for an arc, and split the
arc only if the digests differ (Cates, "Robust and efficient data management for a distributed hash
table", MIT, 2003, uses Merkle trees over key ranges). We need no tree, because an arc's digest is
the XOR of its blocks' digests. Arcs can therefore start and end anywhere, and follow ring changes.

**Deleted blocks stay deleted.** When a job finishes, its blocks are deleted on all nodes. Under the
rules above, a member that missed the deletion would distribute them again. Every member therefore
remembers deleted jobs for a day (``deletions.py``), and reports them to members that query it.

Read in this order::

    effects.py, transfer.py          how one block is stored, read and copied
    service.py                       runs these transfers for a client or node, on real connections
    store.py                         where a node keeps blocks; also disk_store.py, tiered_store.py
    upload_plan.py                   how a script uploads; also assembly.py, upload_cache.py
    inventory.py, anti_entropy.py    the first rule: how two members find their differences
    handoff.py                       the second and the third rule
    repair_plan.py                   when one member applies the rules
    repair.py                        executes these decisions on a node, at a bounded rate
"""
