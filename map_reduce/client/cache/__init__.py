"""Plans which cache entries a job or a pipeline reuses, before it is submitted.

This package runs in the script. Start with ``feeds.py``, which describes an input together with the
code that maps it.

- ``jobs.py`` describes a job as a feed. ``client/pipeline/cache_plan.py`` does so for a pipeline.
- ``lookup.py`` finds the splits' entries, and ``combiners.py`` decides which ones are usable.
- ``plan_fingerprints.py`` fingerprints a pipeline's stages, ``lineage.py`` decides which stages
  are reused, and ``restoring.py`` passes their outputs to the job.
- ``call_keys.py`` computes the keys under which call results are stored.
- ``renamed_functions.py`` finds the results of a versioned function under its former name.
- ``summary.py`` reports what is reused, and ``last_run.py`` what has changed since the last run.
- ``changed_input.py`` determines whether results by item would have saved work.
- ``code_warnings.py`` warns about code that prevents reuse, and changes that a version hides.
- ``outdated_work.py`` stops a run that would repeat the costly work of an earlier epoch, and
  ``old_calls.py`` one that would reuse wrong paid results.
- ``moved_files.py`` finds the entries of whole files under their former paths.
- ``item_steps.py`` chooses the functions that are cached by item.
- ``costly_functions.py`` finds the steps that can access files, and ``outdated_splits.py`` the
  entries and stages whose files have changed.
- ``unknown_inputs.py`` warns about inputs that prevent reuse.

``docs/internals/cache.md`` lists the parts of the cache that run in nodes and workers.
"""
