"""Which words of a command line the parser reports as misspellings."""

import pytest

from map_reduce.cli.entry_point import main
from map_reduce.cli.flags import Parser


@pytest.fixture
def parser():
    parser = Parser(prog="tool")
    parser.add_argument("--version")
    parser.add_subparsers().add_parser("status").add_argument("--address")
    return parser


def test_misspelled_command_or_flag_is_rejected_with_a_hint(parser, capsys):
    for line, problem, hint in [
        ("statsu", "unknown command 'statsu'", "status"),
        ("-v statsu", "unknown command 'statsu'", "status"),
        ("--versoin status", "unknown flag '--versoin'", "--version"),
        ("status --adress=a", "unknown flag '--adress'", "--address"),
        ("status file --adress", "unknown flag '--adress'", "--address"),
    ]:
        with pytest.raises(SystemExit):
            parser.check(line.split())
        assert hint in capsys.readouterr().err.partition(problem)[2]


def test_program_without_a_command_lists_the_commands_and_fails(capsys):
    with pytest.raises(SystemExit) as caught:
        main([])
    printed = capsys.readouterr()
    assert (caught.value.code, printed.out) == (2, "")
    assert "run jobs:\n  run " in printed.err


def test_prefixes_unrelated_words_and_arguments_are_left_to_argparse(parser, capsys):
    for line in "status --addres", "status -- --adress", "status --versoin", "xyz statsu", "--xyz":
        parser.check(line.split())
    assert not capsys.readouterr().err
