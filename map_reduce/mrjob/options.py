"""Defines the options of a program's command line, and reads ``mrjob.conf``.

Existing command lines still work. Options for Hadoop, EMR, Dataproc or Spark have no effect here,
and the runner says so in one line. Options that would change the result are refused.

``mrjob.conf`` has the user's settings for all programs, grouped by where these run::

    include: base.conf
    runners:
      hadoop:
        cmdenv: {TZ: Europe/Paris}
        upload_files: [$DATA/stop_words.txt]

It is searched for in mrjob's usual places, and has the same format. Included files come first,
lists are joined, and a value tagged ``!clear`` replaces all earlier ones.
"""

from __future__ import annotations

import argparse
import glob
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from map_reduce.errors import ConfigError
from map_reduce.mrjob.util import expand_path

EMBEDDED = ("inline", "local")
CLUSTERS = ("hadoop", "emr", "dataproc", "spark")

REFUSED = {
    "--libjars": "there is no Java here; write the step in Python, or run this program with mrjob",
}

_VALUES = """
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
_FLAGS = """
    add-steps-in-batch no-add-steps-in-batch bootstrap-mrjob no-bootstrap-mrjob bootstrap-python
    no-bootstrap-python bootstrap-spark no-bootstrap-spark check-input-paths no-check-input-paths
    deprecated disable-emr-debugging emulate-map-input-file enable-emr-debugging no-docker
    no-emulate-map-input-file no-pool-clusters no-read-logs no-skip-internal-protocol no-ssh-tunnel
    pool-clusters read-logs skip-internal-protocol ssh-tunnel ssh-tunnel-is-closed
    ssh-tunnel-is-open
"""

TAKES_VALUE = {f"--{name}": True for name in _VALUES.split()}
TAKES_VALUE |= {f"--{name}": False for name in _FLAGS.split()}
"""Options for other systems, and whether a value follows."""


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that every program has."""
    parser.add_argument(
        "args", nargs="*", metavar="FILE", help="paths, patterns or folders; - is standard input"
    )
    add = parser.add_argument
    add("-h", "--help", action="store_true", help="show this text")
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
            "run this in each worker process; paths with # at their end are sent: FILE#, FOLDER/#",
        ),
        ("--cmdenv", "NAME=VALUE", "set an environment variable"),
    ):
        add(name, action="append", default=[], metavar=what, help=help)
    add("--sh-bin", metavar="SHELL", help="shell for --setup, instead of /bin/sh -e")
    add(
        "-D",
        "--jobconf",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="set an option of the job",
    )
    add(
        *("-c", "--conf-path"),
        action="append",
        dest="conf_paths",
        metavar="FILE",
        help="read this file instead of ~/.mrjob.conf",
    )
    add("--no-conf", action="store_const", const=[], dest="conf_paths", help="read no such file")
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


def without_foreign(
    arguments: Iterable[str], known: Mapping[str, Any]
) -> tuple[list[str], list[str]]:
    """Split off options for other systems. Returns the other arguments, and their names.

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
        if name in known or name not in TAKES_VALUE:
            kept.append(word)
            continue
        foreign.append(name)
        if TAKES_VALUE[name] and not equals:
            next(rest, None)
    return kept, foreign


def check_foreign(names: Sequence[str]) -> str:
    """The message about given options for other systems.

    Raises:
        ConfigError: one of them cannot be ignored.
    """
    for name in names:
        if name in REFUSED:
            raise ConfigError(f"{name} is not supported: {REFUSED[name]}")
    if not names:
        return ""
    return f"ignored options of Hadoop, EMR or Dataproc: {', '.join(dict.fromkeys(names))}"


def settings_of(texts: Iterable[str], option: str) -> dict[str, str]:
    """Convert ``NAME=VALUE`` texts to a dict. Raises ConfigError."""
    settings = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals:
            raise ConfigError(f"{option} {text}: write NAME=VALUE")
        settings[name] = value
    return settings


def paths_of(texts: Iterable[str]) -> list[str]:
    """Split texts with several paths at their commas."""
    return [path for text in texts for path in text.split(",") if path]


# ------------------------------------------------------------------ mrjob.conf


VARIABLE = "MRJOB_CONF"
PLACES = ("~/.mrjob.conf", "/etc/mrjob.conf")

OF_ADDRESSES = "hadoop"
"""The runner whose options apply if ``-r`` is a cluster's address."""


@dataclass(frozen=True)
class Conf:
    """The options of one runner.

    Attributes:
        told: the options without effect here, with their files; "" if there are none.
    """

    cmdenv: dict[str, str] = field(default_factory=dict)
    jobconf: dict[str, Any] = field(default_factory=dict)
    upload_files: Sequence[str] = ()
    upload_dirs: Sequence[str] = ()
    upload_archives: Sequence[str] = ()
    py_files: Sequence[str] = ()
    setup: Sequence[str] = ()
    sh_bin: str | None = None
    label: str | None = None
    num_cores: int | None = None
    told: str = ""


class Cleared(NamedTuple):
    """A value that replaces all earlier ones."""

    value: Any


def conf_of(where: str | None, paths: Sequence[str] | None) -> Conf:
    """Read the options for programs that run at ``where``.

    Args:
        where: the value of ``-r``.
        paths: files to read; later ones override earlier ones. None: the usual one.

    Raises:
        ConfigError: a file cannot be read, or an option has a wrong value.
    """
    section = where or EMBEDDED[0]
    if section not in (*EMBEDDED, *CLUSTERS):
        section = OF_ADDRESSES
    if paths is None:
        named = os.environ.get(VARIABLE)
        places = map(expand_path, [*([named] if named else []), *PLACES])
        paths = [path for path in places if os.path.exists(path)][:1]
    found: dict[str, Any] = {}
    foreign: dict[str, list[str]] = {}
    seen: set[str] = set()
    for given in paths:
        for path, options in _sections(expand_path(given), section, seen):
            for name, value in options.items():
                if name not in _JOINED:
                    foreign.setdefault(path, []).append(str(name))
                    continue
                try:
                    found[name] = _JOINED[name](found.get(name), value)
                except (TypeError, ValueError) as error:
                    raise ConfigError(f"{path}: {name} of {section}: {error}") from None
    told = (f"{path} has {', '.join(sorted(names))}" for path, names in foreign.items())
    return Conf(**found, told="; ".join(told))


# ---------------------------------------------------------------------- values


def joined_variables(former: Mapping[str, str], later: Mapping[str, Any]) -> dict[str, str]:
    """Merge environment variables. Paths are joined, the later ones first."""
    joined = dict(former)
    for name, value in later.items():
        if isinstance(value, Cleared):
            joined.pop(name, None)
            value = value.value
        if value is None:
            continue
        before = joined.get(name) if name.endswith("PATH") else None
        joined[name] = f"{value}{os.pathsep}{before}" if before else str(value)
    return joined


def _variables(former: dict[str, str] | None, later: Any) -> dict[str, str]:
    return joined_variables(former or {}, _mapping(later))


def _settings(former: dict[str, Any] | None, later: Any) -> dict[str, Any]:
    given = {
        name: value.value if isinstance(value, Cleared) else value
        for name, value in _mapping(later).items()
    }
    return {k: v for k, v in {**(former or {}), **given}.items() if v is not None}


def _list(former: list[str] | None, later: Any) -> list[str]:
    if isinstance(later, Cleared):
        former, later = None, later.value
    later = [] if later is None else later if isinstance(later, list) else [later]
    return [*(former or []), *map(str, later)]


def _paths(former: list[str] | None, later: Any) -> list[str]:
    paths = _list(None, later)
    before = [] if isinstance(later, Cleared) else former or []
    return [*before, *(found for path in paths for found in _matching(expand_path(path)))]


def _matching(path: str) -> list[str]:
    return sorted(glob.glob(path)) or [path]


def _text(former: str | None, later: Any) -> str | None:
    later = later.value if isinstance(later, Cleared) else later
    return former if later is None else str(later)


def _number(former: int | None, later: Any) -> int | None:
    text = _text(None, later)
    return former if text is None else int(text)


def _mapping(value: Any) -> Mapping[str, Any]:
    value = value.value if isinstance(value, Cleared) else value
    if value is not None and not isinstance(value, Mapping):
        raise TypeError(f"{value!r} is not a mapping of names to values")
    return value or {}


_JOINED: Mapping[str, Callable[[Any, Any], Any]] = {
    "cmdenv": _variables,
    "jobconf": _settings,
    "upload_files": _paths,
    "upload_dirs": _paths,
    "upload_archives": _paths,
    "py_files": _paths,
    "setup": _list,
    "sh_bin": _text,
    "label": _text,
    "num_cores": _number,
}
"""The options that have an effect here, each with the function that merges a later value."""


# ---------------------------------------------------------------------- files


def _sections(path: str, section: str, seen: set[str]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield a runner's options in a file, after those of the files that it includes."""
    whole = os.path.realpath(path)
    if whole in seen:
        return
    seen.add(whole)
    content = _mapping_in(path, _read(path))
    includes = content.get("include") or []
    for included in [includes] if isinstance(includes, str) else includes:
        beside = os.path.join(os.path.dirname(whole), expand_path(included))
        yield from _sections(beside, section, seen)
    runners = _mapping_in(path, content.get("runners"))
    yield path, _mapping_in(path, runners.get(section))


def _mapping_in(path: str, value: Any) -> Mapping[str, Any]:
    if value is not None and not isinstance(value, Mapping):
        raise ConfigError(
            f"{path} must have `runners:`, the runners below it, and the options below each "
            f"runner; one of these levels is {value!r} instead"
        )
    return dict(_keys_cleared((value or {}).items()))


def _keys_cleared(items: Iterable[tuple[Any, Any]]) -> Iterator[tuple[Any, Any]]:
    """Handle the tag in front of names."""
    for name, value in items:
        if isinstance(name, Cleared):
            yield name.value, value if isinstance(value, Cleared) else Cleared(value)
        else:
            yield name, value


def _read(path: str) -> Any:
    try:
        with open(path, encoding="utf-8") as file:
            text = file.read()
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    try:
        return json.loads(text)
    except ValueError:
        pass  # it is YAML
    try:
        import yaml
    except ImportError:
        raise ConfigError(
            f"{path} is in YAML; to read it, run pip install 'map-reduce[mrjob]', or ignore the "
            "file with --no-conf"
        ) from None

    class ConfLoader(yaml.SafeLoader):  # type: ignore[misc, unused-ignore]
        """A YAML loader that knows the tag ``!clear``."""

    def cleared(loader: Any, node: Any) -> Cleared:
        if isinstance(node, yaml.MappingNode):
            return Cleared(loader.construct_mapping(node, deep=True))
        if isinstance(node, yaml.SequenceNode):
            return Cleared(loader.construct_sequence(node, deep=True))
        return Cleared(yaml.safe_load(node.value))

    ConfLoader.add_constructor("!clear", cleared)
    try:
        return yaml.load(text, ConfLoader)
    except yaml.YAMLError as error:
        raise ConfigError(f"{path} is neither YAML nor JSON: {error}") from None
