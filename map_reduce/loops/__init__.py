"""Runs loops: work whose only source and only reader is a script (``client/items/``).

    in the script, pure                                       on each node
    ledger.py      which items lack an outcome
    pending_errors.py  which ones an error waits for
    scheduler.py   the nodes, and the attempts on them        lender.py   runs them in its pool
      batches.py     batches of items, for any free slot  ──▶ board.py    shows the loop as a job
      lanes.py       single items, under limits for calls    journals.py stores the answers
                                                              lent_loop.py has one loop's state

``messages/loops.py`` has what they tell each other.
"""
