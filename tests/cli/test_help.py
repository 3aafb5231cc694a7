"""The help pages of the commands."""

import pytest

from map_reduce.cli.parser import build_parser


@pytest.mark.parametrize(
    ("command", "summary"),
    [
        ("cancel", "Stop a job."),
        ("cache", "List or clear the cache."),
        ("certs init", "Create a cluster's certificate authority."),
        ("slurm-script", "Print the batch script for Slurm."),
    ],
)
def test_help_of_a_command_shows_its_summary(command, summary, capsys):
    with pytest.raises(SystemExit):
        build_parser().parse_args([*command.split(), "--help"])
    assert summary in capsys.readouterr().out
