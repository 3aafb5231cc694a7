"""Recreates the user's ``MRJob`` in a worker process, in the environment that it expects."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from map_reduce.errors import FunctionError
from map_reduce.mrjob.compat import jobconf_to_env
from map_reduce.mrjob.conf import merge_variables
from map_reduce.mrjob.instance import TaskIdentity, task_scope
from map_reduce.mrjob.setup_commands import SetupCommands, adopt_environment
from map_reduce.mrjob.stages import SteppedJob
from map_reduce.mrjob.uploads import UploadedFiles
from map_reduce.util.job_local import is_in_script

WORKING_FOLDER = "beside-program"
"""Name of the program's working directory in a worker, which contains its uploaded files."""


class Program:
    """Creates instances of the user's ``MRJob`` class in a worker process.

    Args:
        arguments: the program's command-line arguments.
        files: the files that are uploaded with the program.
        variables: the environment variables to set. ``*PATH`` values are prepended to existing
            ones.
        setup: the setup commands to run first.
    """

    def __init__(
        self,
        job_class: Callable[..., SteppedJob],
        arguments: Sequence[str],
        files: UploadedFiles,
        variables: Mapping[str, str],
        setup: SetupCommands | None = None,
    ) -> None:
        self._job_class = job_class
        self._arguments = arguments
        self._files = files
        self._variables = variables
        self.setup = setup
        self._placed: Mapping[str, str] = {}

    def prepare(self, folder: Path) -> None:
        """Write the uploaded files and set the environment, once per worker process.

        Uploaded modules become importable, including those in zip files.
        """
        if is_in_script():
            raise FunctionError(
                "an mrjob program changes its process's environment and working directory, so it "
                'cannot run with the address "inline". Use "embedded", or pass -r local'
            )
        working_folder = folder / WORKING_FOLDER
        self._placed = self._files.places(working_folder)
        if working_folder.exists():
            return
        adopt_environment(merge_variables(os.environ, self._variables))
        working_folder.mkdir()
        os.environ.update(jobconf_to_env(self._files.settings(working_folder)))
        if not (self._files or self.setup):
            return
        os.chdir(working_folder)
        try:
            self._files.write_to_folder(working_folder)
            packed = [
                path for path in sorted(working_folder.iterdir()) if path.suffix in (".zip", ".egg")
            ]
            sys.path[:0] = map(str, [working_folder, *packed])
            if self.setup:
                self.setup.run(working_folder, shared=folder.parent)
        except BaseException:
            # Clean up after any failure, even sys.exit(), so that the next attempt starts over.
            shutil.rmtree(working_folder, ignore_errors=True)
            raise

    def instance(self, role: str, number: int) -> SteppedJob:
        """Create an ``MRJob`` instance for a task of step ``number``."""
        with task_scope(TaskIdentity(role, number, self._placed)):
            return self._job_class(args=[*self._arguments])
