"""Caches the results of slow calls by their items, for ``Cache(per_item=True)``.

This package runs in a worker. Start with ``memo.py``, which wraps one function. ``attempt.py``
connects the memos to an attempt. The script's part is ``client/cache/item_steps.py``, and the
node's part is ``scheduling/runner/item_results.py``.
"""
