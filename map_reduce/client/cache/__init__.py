"""Plans what a job or a pipeline takes from the cache, before it is submitted.

- ``jobs`` describes a job, and ``reuse`` a pipeline, as ``feeds``: inputs with the code that maps
  them.
- ``lookup`` finds the entries of their splits, and ``combiners`` decides which of these suit.
- For the stages of a pipeline, ``code`` takes the fingerprints, ``lineage`` decides which stages
  are reused, and ``restoring`` hands their outputs to the job.
- ``calls`` names the place for the results of managed calls.
- ``summary`` tells the user what is reused, and ``last_run`` what has changed since.
- ``namesakes`` finds the results that functions with a version have under an earlier name.
- ``code_warnings`` warns of code that prevents reuse, and of changes that a version hides.

``docs/internals/cache.md`` lists the parts of the cache in nodes and workers.
"""
