"""Runs *loops*, such as ``server.map``: work that one script both feeds and reads.

The script's side of a loop is driven by ``client/loops/``. These modules are in the script, and are
pure::

    ledger.py          tracks which items still need an outcome
    pending_errors.py  tracks which items must finish before an error is raised
    scheduler.py       tracks the nodes, and the attempts on them
      batches.py       sends batches of items to any free slot
      call_streams.py         sends single items, under rate and concurrency limits
    outages.py         stops a loop with limits if all its calls fail

These run on each node::

    lender.py          runs the attempts in the node's pool
    lent_loop.py       holds the state of one loop
    job_listing.py           shows the loop as a job
    journals.py        stores the results in the cache

``messages/loops.py`` defines the messages between the two sides.
"""
