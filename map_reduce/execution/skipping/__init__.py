"""Skips bad records and keys, if a job has ``on_bad_record``.

This package runs in worker processes. Start with ``policy.py``, then read ``single_pass.py``.

The rule is that only the item that fails is skipped (``docs/decisions/0072-bad-record-limits.md``).
Good items should be mapped only once, because calls can be expensive. So an attempt uses the
cheapest of these mechanisms that can identify the bad item:

1. **One pass.** ``operations/record_steps.py`` divides the map function at its first batched step,
   and lets each step skip its own bad items. Before that step, a record's items are buffered until
   the record has finished, so that it can be rolled back and tried again (``good_records.py``).
2. **A search.** An error in a batch does not identify an item. ``batch_runner.py`` runs the items
   of that batch one by one. For calls with ``per_item``, ``calls/batch_search.py`` bisects it.
3. **A cautious rerun.** A record's output can already be mixed with other output when the error
   appears: its items exceeded ``buffer_limit.py``, or one of its pairs is unusable. The attempt
   then restarts at a higher ``CheckLevel`` (``policy.py``, ``map_wrappers.py``).
4. **A traced rerun.** After a crash or a timeout, the node repeats the attempt and tracks the
   current record (``workers/crashes.py``). Later attempts do not map the record that it finds,
   or omit only the call for one of its items (``tracking/step_tracer.py``).

Not every error is the record's fault. A problem with the node, such as a missing package, skips
nothing (``execution/diagnostics/error_causes.py``). An error that can have either cause, such as an
OSError, is an *unconfirmed failure* (``unconfirmed_failures.py``). A second try or a *probe* on
another node must confirm it (``map/probe.py``), and the master decides
(``scheduling/jobs/bad_record_evidence.py``).

In a reduce task, a key takes the place of the record (``reduce_wrappers.py``).

A ``write`` must not repeat a successful call, so it has its own loop (``write_batches.py``).

An attempt reports what it has skipped in its tally, and writes the records to a file
(``record_file.py``). So a skipped record counts only if the attempt's output is committed.
``docs/decisions/0061-bad-records-are-skipped-in-one-pass.md`` lists the rejected alternatives.
"""
