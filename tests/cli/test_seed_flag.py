"""Tests ``map-reduce run --seed``."""

import pytest


@pytest.fixture
def numbers(tmp_path):
    path = tmp_path / "numbers.txt"
    path.write_text("".join(f"{number}\n" for number in range(100)))
    return path


@pytest.mark.long
def test_seed_makes_random_numbers_reproducible(shell, numbers):
    command = f"{numbers} --where 'random.random() < 0.5' --seed"
    assert shell(f"{command} 0") == shell(f"{command} 0") != shell(f"{command} 1")


def test_seed_is_rejected_with_shell_command_mapper(shell, numbers):
    assert "--seed has no effect" in shell(f"{numbers} --mapper cat --seed 0", status=2)
