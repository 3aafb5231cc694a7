"""Stores immutable blocks on the ring, and keeps enough copies of them.

Nodes run this package, and clients use it to store and read blocks. Start with ``transfer.py``.

A block is immutable bytes under a name, with their digest; it is sent in chunks (``transfer.py``).
The procedures decide, and yield an effect for everything that involves stored bytes or time. So
they keep no bytes themselves, and the simulator runs the same code over simulated disks.

The life of a stored block
==========================

A block belongs on its replica group: the owner of its name and the next members, five in total
(``dht/ring/placement.py``). Members come and go, so copies must follow. Each member applies three
rules by itself, at intervals and after any change of its neighbours::

    arc      the OWNER of an arc makes the members of its group hold the same blocks there:
             it fetches the blocks that only others have, then sends those that they are missing
    strays   a member that holds a block OUTSIDE its group offers it to the owner, and deletes
             it once the whole group has confirmed that it has the block
    leaving  a member that LEAVES sends its blocks to the members that will replace it

The rules need only a member's neighbours and a lookup. Whatever the ring looked like before, the
second rule brings every block that a live member holds to its owner, and the first one brings it
from there to the group. Only one member decides for each arc, so a missing copy is sent once. A
joiner owns an arc but has no blocks of it: the first rule fills it. Until then, the previous owner
still has the blocks, and readers continue to it.

An *intermediate* block has data between two stages of a job. It needs only three of the five
members, and any three will do. The rules are the same, but they stop copying it at that number.

Comparing costs little if nothing is wrong: two members exchange one digest for an arc, and split
the arc only if it differs (Cates, "Robust and efficient data management for a distributed hash
table", MIT, 2003: Merkle trees over key ranges). There is no tree here: an arc's digest is the
exclusive or of its blocks' digests, so arcs can begin and end anywhere and follow the ring.

**Deleted blocks do not come back.** A job's blocks are deleted everywhere at its end. A member that
missed the deletion would distribute them again by the rules above. So every member remembers for a
day which jobs were deleted (``deletions.py``), and says so to members that ask.

Read in this order::

    effects.py, transfer.py          how one block is stored, read and copied
    service.py                       the same for a client or a node, over real connections
    store.py                         where a node keeps blocks; also disk_store.py, tiered_store.py
    upload_plan.py                   how a script uploads; also assembly.py, upload_cache.py
    inventory.py, anti_entropy.py    the first rule: how two members find their differences
    handoff.py                       the second and the third rule
    repair_plan.py                   when one member applies the rules
    repair.py                        executes these decisions on a node, at a bounded rate
"""
