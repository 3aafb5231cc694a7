"""Skips bad records and keys, if a job has ``on_bad_record``.

This package runs in worker processes. Start with ``policy.py``, then read ``single_pass.py``.

The rule is that a bad record contributes nothing: its items, pairs and counts are all discarded.
Good records should be mapped only once, because calls can be expensive. So an attempt uses the
cheapest of these mechanisms that can identify the bad record:

1. **One pass.** ``operations/record_steps.py`` divides the map function at its first batched step.
   Before that step, a record's items are buffered until the record has finished, and dropped if it
   raises (``good_records.py``). So only good items enter a batch.
2. **A search.** An error in a batch does not identify a record. ``group_search.py`` drops the
   results since the last moment at which no batch was incomplete, reads those records again
   (``rereading.py``), and maps them batch by batch, then one by one. It omits the items of batches
   that have succeeded (``checkpoints.py``). For calls with ``per_item``,
   ``calls/batch_search.py`` bisects the batch instead.
3. **A cautious rerun.** A record's output can already be mixed with other output when the error
   appears: its items exceeded ``buffer_limit.py``, or one of its pairs is unusable. The attempt
   then restarts at a higher ``CheckLevel`` (``policy.py``, ``map_wrappers.py``).
4. **A traced rerun.** After a crash or a timeout, the node repeats the attempt and tracks the
   current record (``workers/crashes.py``). Later attempts do not map the record that it finds.

Not every error is the record's fault. A problem with the node, such as a missing package, skips
nothing (``execution/diagnostics/error_causes.py``). An error that can have either cause, such as an
OSError, is an *unconfirmed failure* (``unconfirmed_failures.py``). A second try or a *probe* on
another node must confirm it (``map/probe.py``), and the master decides
(``scheduling/jobs/bad_record_evidence.py``).

After a join or a ``rebalance()``, an item can fail without the other items of its record
(``execution/pipeline/separate_items.py``, ``item_checks.py``). In a reduce task, the unit is the
key (``reduce_wrappers.py``).

A ``write`` must not repeat a successful call, so it has its own loop (``write_batches.py``).

An attempt reports what it has skipped in its tally, and writes the records to a file
(``record_file.py``). So a skipped record counts only if the attempt's output is committed.
``docs/decisions/0061-bad-records-are-skipped-in-one-pass.md`` lists the rejected alternatives.
"""
