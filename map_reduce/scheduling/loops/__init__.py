"""Schedules loops, such as ``server.map``: work that one script both feeds and reads.

Start with ``scheduler.py``. These modules are pure code, which ``client/loops/`` drives in the
script::

    ledger.py           tracks which items still need an outcome
    pending_errors.py   tracks which items must finish before an error is raised
    scheduler.py        tracks the nodes, and the attempts on them
      batches.py        sends batches of items to any free slot
      call_streams.py   sends single items, under rate and concurrency limits
    outages.py          stops a loop with call limits if all its calls fail

These modules run on each node::

    lender.py           runs the attempts in the node's pool
    lent_loop.py        holds the state of one loop
    job_listing.py      lists the loop as a job
    journals.py         stores the call results in the cache
    lookups.py          looks up call results in the cache

``messages/loops.py`` defines the messages between the two sides.
"""
