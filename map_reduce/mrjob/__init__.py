"""Runs programs that were written for mrjob.

``python -m map_reduce.mrjob program.py`` runs a program unchanged. It can also import from here:

>>> from map_reduce.mrjob import MRJob, MRStep

The modules that programs import have the same names as in mrjob: ``job``, ``step``, ``protocol``,
``compat``, ``conf``, ``cat``, ``util``, ``parse`` and ``py2``. ``docs/reference/mrjob.md`` lists
the differences.

These modules turn a program into map-reduce jobs::

    job.py              MRJob, the base class of programs
    options.py          the command line, including the options for Hadoop, EMR and Dataproc
    conf.py             the user's settings in mrjob.conf
    step.py             MRStep, which holds the functions and commands of a step
    runner.py           runs the steps in order, each as a map-reduce job
    input_files.py      expands the arguments to input files
    filesystem.py       runner.fs
    tasks.py            the map and reduce functions of a step's job
    program.py          creates instances of the program in a worker process
    uploads.py          the files that are uploaded with the program
    setup_commands.py   the commands that run before the program
    stages.py           passes lines to the program's functions or shell commands (commands.py)
    sinks.py            converts a mapper's output lines into pairs

Start with ``runner.py``, which runs in the script. The functions in ``tasks.py`` run in workers.
"""

from __future__ import annotations

from map_reduce.mrjob.job import MRJob
from map_reduce.mrjob.step import MRStep

__version__ = "0.7.4"
"""The mrjob release whose API this package implements."""

__all__ = ["MRJob", "MRStep"]
