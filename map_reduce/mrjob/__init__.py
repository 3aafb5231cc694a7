"""Runs programs that were written for mrjob.

``python -m map_reduce.mrjob program.py`` runs one as it is. A program can also import from here:

>>> from map_reduce.mrjob import MRJob, MRStep

The modules that programs import have mrjob's names: ``job``, ``step``, ``protocol``, ``compat``,
``conf``, ``cat``, ``util``, ``parse``, ``py2``. ``docs/reference/mrjob.md`` lists the differences.

How a program becomes a job of this library::

    job.py              MRJob: the class that programs derive from
    options.py          its command line, also the options of Hadoop, EMR or Dataproc
    conf.py             the user's settings in mrjob.conf
    step.py             MRStep: the functions and commands of a step
    runner.py           runs the steps one after another, each as a job of this library
    input_files.py      the files that its arguments name
    filesystem.py       runner.fs
    tasks.py            the map and reduce functions of such a job
    program.py          creates instances of the program in a worker process
    uploads.py          the files that are sent along with the program
    setup_commands.py   the commands that run before it
    stages.py           calls the program's functions, or shell commands (commands.py), for lines
    sinks.py            turns the lines of a mapper into pairs

Start with ``runner.py``, which runs in the script. The functions in ``tasks.py`` run in workers.
"""

from __future__ import annotations

from map_reduce.mrjob.job import MRJob
from map_reduce.mrjob.step import MRStep

__version__ = "0.7.4"
"""The release of mrjob whose interface this package has."""

__all__ = ["MRJob", "MRStep"]
