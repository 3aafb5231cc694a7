"""Defines the command-line options of an mrjob program.

Existing command lines keep working. Options for Hadoop, EMR, Dataproc or Spark are ignored, and the
runner logs a one-line warning. Options that would change the result are rejected.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from map_reduce.errors import ConfigError

EMBEDDED = ("inline", "local")


CLUSTERS = ("hadoop", "emr", "dataproc", "spark")


REFUSED = {
    "--libjars": "Java is not available; write the step in Python, or run this program with mrjob",
}


_FOREIGN_OPTIONS = """
    additional-emr-info application applications bootstrap bootstrap-action check-cluster-every
    cleanup cleanup-on-failure cloud-fs-sync-secs cloud-log-dir cloud-part-size-mb cloud-tmp-dir
    cloud-upload-part-size cluster-id cluster-property core-instance-bid-price
    core-instance-config core-instance-type docker-client-config docker-image docker-mount
    ebs-root-volume-gb ec2-endpoint ec2-key-pair ec2-key-pair-file emr-action-on-failure
    emr-configuration emr-endpoint extra-cluster-param gcloud-bin gcp-project gcs-region hadoop-args
    hadoop-bin hadoop-log-dirs hadoop-streaming-jar hadoop-tmp-dir hadoop-version iam-endpoint
    iam-instance-profile iam-service-role image-id image-version instance-fleets instance-groups
    instance-type libjars local-tmp-dir master-instance-bid-price master-instance-config
    master-instance-type max-clusters-in-pool max-concurrent-steps max-mins-idle max-output-files
    min-available-mb min-available-virtual-cores network num-core-instances num-task-instances owner
    pool-jitter-seconds pool-name pool-timeout-minutes pool-wait-minutes project-id python-bin
    region release-label s3-endpoint s3-region service-account service-account-scopes sort-bin
    spark-args spark-deploy-mode spark-master spark-submit-bin spark-tmp-dir ssh-add-bin ssh-bin
    ssh-bind-ports step-output-dir subnet subnets tag task-instance-bid-price task-instance-config
    task-instance-type task-python-bin zone
"""


_FOREIGN_FLAGS = """
    add-steps-in-batch no-add-steps-in-batch bootstrap-mrjob no-bootstrap-mrjob bootstrap-python
    no-bootstrap-python bootstrap-spark no-bootstrap-spark check-input-paths no-check-input-paths
    deprecated disable-emr-debugging emulate-map-input-file enable-emr-debugging no-docker
    no-emulate-map-input-file no-pool-clusters no-read-logs no-skip-internal-protocol no-ssh-tunnel
    pool-clusters read-logs skip-internal-protocol ssh-tunnel ssh-tunnel-is-closed
    ssh-tunnel-is-open
"""


TAKES_VALUE = {f"--{name}": True for name in _FOREIGN_OPTIONS.split()}
TAKES_VALUE |= {f"--{name}": False for name in _FOREIGN_FLAGS.split()}
"""Maps each Hadoop, EMR, Dataproc or Spark option to whether it takes a value."""


_DESTS = {f"--{name}": f"upload_{name}" for name in ("files", "dirs", "archives")}


class _AddSetting(argparse.Action):
    """An argparse action that collects ``NAME=VALUE`` arguments in a dict."""

    def __call__(self, parser: Any, namespace: Any, text: Any, option: str | None = None) -> None:
        try:
            setting = parse_settings([text], str(option))
        except ConfigError as error:
            parser.error(str(error))
        setattr(namespace, self.dest, {**getattr(namespace, self.dest), **setting})


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the standard options of every mrjob program to a parser."""
    parser.add_argument(
        "args", nargs="*", metavar="FILE", help="paths, patterns or folders; - is standard input"
    )
    add = parser.add_argument
    add("-h", "--help", action="store_true", help="show this help")
    add("-q", "--quiet", action="store_true", help="write nothing to standard error")
    add("-v", "--verbose", action="store_true", help="write more to standard error")
    add(
        *("-r", "--runner"),
        metavar="WHERE",
        help="where to run: inline or local, in this process; HOST:PORT of a cluster's node; by "
        "default the cluster that map-reduce finds, else in this process",
    )
    add("-o", "--output-dir", metavar="FOLDER", help="write the output to files in this folder")
    add("--cat-output", action="store_true", default=None, help="also print the output")
    add(
        *("--no-cat-output", "--no-output"),
        dest="cat_output",
        action="store_false",
        default=None,
        help="do not print the output",
    )
    for name, what, help in (
        ("--files", "PATHS", "copy these files to the program's folder"),
        ("--dirs", "PATHS", "copy these folders to the program's folder"),
        ("--archives", "PATHS", "unpack these archives in the program's folder"),
        ("--py-files", "PATHS", "send these Python modules or zip files"),
        (
            *("--setup", "COMMAND"),
            "run this in each worker process; paths that end in # are sent: FILE#, FOLDER/#",
        ),
    ):
        add(name, action="append", dest=_DESTS.get(name), default=[], metavar=what, help=help)
    settings: dict[str, Any] = {"action": _AddSetting, "default": {}, "metavar": "NAME=VALUE"}
    add("--cmdenv", **settings, help="set an environment variable")
    add("--sh-bin", metavar="SHELL", help="shell for --setup, instead of /bin/sh -e")
    add("-D", "--jobconf", **settings, help="set an option of the job")
    add(
        *("-c", "--conf-path"),
        action="append",
        dest="conf_paths",
        metavar="FILE",
        help="read this file instead of ~/.mrjob.conf",
    )
    add("--no-conf", action="store_const", const=[], dest="conf_paths", help="read no config file")
    add("--label", metavar="NAME", help="name of the job, instead of the program's name")
    add(
        "--num-cores",
        type=int,
        metavar="N",
        help="number of worker processes, if the job runs on this machine",
    )
    for role in ("mapper", "combiner", "reducer"):
        add(f"--{role}", dest=f"run_{role}", action="store_true", help=argparse.SUPPRESS)
    add("--step-num", type=int, default=0, help=argparse.SUPPRESS)


def split_foreign_options(
    arguments: Iterable[str], known: Mapping[str, Any]
) -> tuple[list[str], list[str]]:
    """Separate the options for Hadoop and other systems from a command line.

    Returns the remaining arguments and the names of the removed options.

    Args:
        known: the program's own options.
    """
    kept: list[str] = []
    foreign: list[str] = []
    rest = iter(arguments)
    for word in rest:
        name, equals, _ = word.partition("=")
        if word == "--":
            return [*kept, word, *rest], foreign
        name = _expand_foreign_option(name, known)
        if name in known or name not in TAKES_VALUE:
            kept.append(word)
            continue
        foreign.append(name)
        if TAKES_VALUE[name] and not equals:
            next(rest, None)
    return kept, foreign


def _expand_foreign_option(name: str, known: Iterable[str]) -> str:
    """Expand an abbreviated option to its full name if the prefix is unambiguous."""
    if name in TAKES_VALUE or not name.startswith("--"):
        return name
    matches = [option for option in (*known, *TAKES_VALUE) if option.startswith(name)]
    return matches[0] if len(matches) == 1 else name


def check_foreign_options(names: Sequence[str]) -> str:
    """Return a warning about ignored options for other systems, or "" if there are none.

    Raises:
        ConfigError: one of the options cannot be ignored.
    """
    for name in names:
        if name in REFUSED:
            raise ConfigError(f"{name} is not supported: {REFUSED[name]}")
    if not names:
        return ""
    return f"ignored options of Hadoop, EMR or Dataproc: {', '.join(dict.fromkeys(names))}"


def parse_settings(texts: Iterable[str], option: str) -> dict[str, str]:
    """Convert ``NAME=VALUE`` strings to a dict. Raise ConfigError if one has no ``=``."""
    settings = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals:
            raise ConfigError(f"{option} {text}: write NAME=VALUE")
        settings[name] = value
    return settings


def split_paths(texts: Iterable[str]) -> list[str]:
    """Split comma-separated lists of paths into one flat list."""
    return [path for text in texts for path in text.split(",") if path]
