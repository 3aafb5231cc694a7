"""Compares ``native/portable.h`` with Python's ints, with and without compiler built-ins."""

import ctypes
import os
import random
import re
import shutil
import subprocess
from ctypes import c_double, c_int, c_int64, c_uint64
from pathlib import Path

import pytest

NATIVE = Path(__file__).parents[2] / "native"
COMPILER = os.environ.get("CC", "cc").split()

EXPORTS = """
#include "portable.h"
int trailing(uint64_t x) { return trailing_zeros(x); }
int leading(uint64_t x) { return leading_zeros(x); }
int overflows(int64_t x, int64_t y, int64_t *sum) { return add_overflows(x, y, sum); }
int fits(Wide x) { return fits_int64(x); }
Wide of_int(int64_t x, int shift) { return wide_of_int(x, shift); }
Wide sum(Wide x, Wide y) { return wide_sum(x, y); }
Wide magnitude(Wide x) { return wide_magnitude(x); }
Wide product(uint64_t x, uint64_t y) { return wide_product(x, y); }
Wide shifted(Wide x, int shift) { return wide_shifted_right(x, shift); }
Wide quotient(uint64_t x, uint64_t y) { return wide_quotient(x, y); }
Wide of_float(double x) { return wide_of_float(x); }
double to_float(Wide x) { return float_of_wide(x); }
"""


class Wide(ctypes.Structure):
    _fields_ = (("low", c_uint64), ("high", c_uint64))

    def __int__(self):
        return self.high << 64 | self.low


def wide(number):
    return Wide(number % 2**64, number % 2**128 >> 64)


def numbers(bits):
    """Return ints near powers of two and float rounding ties, plus random ones."""
    draw = random.Random(bits).getrandbits
    ties = [(2**53 + odd) << shift for odd in (1, 3) for shift in range(bits - 53)]
    near = [
        base + step for base in [*(2**n for n in range(bits + 1)), *ties] for step in (-1, 0, 1)
    ]
    return [number for number in [*near, *map(draw, range(1, bits + 1))] if number < 2**bits]


def pairs(first, second):
    choose = random.Random(0).choice
    return [(x, y) for x in first for y in (max(second), *(choose(second) for _ in range(5)))]


@pytest.fixture(scope="module", params=["-UMAP_REDUCE_PORTABLE", "-DMAP_REDUCE_PORTABLE"])
def c(request, tmp_path_factory):
    if not shutil.which(COMPILER[0]):
        pytest.skip("there is no C compiler")
    library = tmp_path_factory.mktemp("portable") / "portable.so"
    flags = ["-std=c11", "-O2", "-shared", "-fPIC", "-U__SSE2__", request.param, f"-I{NATIVE}"]
    command = [*COMPILER, *flags, "-xc", "-", "-o", library, "-lm"]
    subprocess.run(command, input=EXPORTS, text=True, check=True)
    made = ctypes.CDLL(str(library))
    types = {"int": c_int, "int64_t": c_int64, "uint64_t": c_uint64, "double": c_double}
    types |= {"Wide": Wide, "int64_t *": ctypes.POINTER(c_int64)}
    for result, name, arguments in re.findall(r"^(\w+) (\w+)\((.*?)\)", EXPORTS, re.MULTILINE):
        function = getattr(made, name)
        function.restype = types[result]
        function.argtypes = [types[re.sub(r" ?\w+$", "", one)] for one in arguments.split(", ")]
    return made


@pytest.mark.long
@pytest.mark.posix
def test_int64_operations_match_python(c):
    for x in filter(None, numbers(64)):
        assert (c.trailing(x), c.leading(x)) == ((x & -x).bit_length() - 1, 64 - x.bit_length())
    signed = [*numbers(63), *(~x for x in numbers(63))]
    for x, y in pairs(signed, signed):
        fits, total = -(2**63) <= x + y < 2**63, c_int64()
        assert c.overflows(x, y, total) == (not fits)
        assert total.value == x + y or not fits
        assert int(c.of_int(x, y % 64)) == (x << y % 64) % 2**128


@pytest.mark.posix
def test_int128_operations_match_python(c):
    for x, y in pairs(numbers(64), numbers(64)):
        assert int(c.product(x, y)) == x * y
        assert y < 2 or int(c.quotient(x, y // 2)) == (x << 64) // (y // 2)
    for x, y in pairs(numbers(128), numbers(128)):
        assert int(c.sum(wide(x), wide(y))) == (x + y) % 2**128
        assert int(c.shifted(wide(x), y % 128)) == x >> y % 128
        assert c.to_float(wide(x)) == float(x)
    for x in numbers(126):
        assert int(c.of_float(float(x))) == int(float(x))
        assert int(c.magnitude(wide(-x))) == int(c.magnitude(wide(x))) == x
        assert (c.fits(wide(x)), c.fits(wide(~x))) == (x < 2**63, x < 2**63)


def test_only_portable_header_uses_features_missing_in_msvc():
    lacking = re.compile(
        r"__(?:int128|builtin|attribute|BYTE_ORDER|SSE|ARM|AARCH|asm|typeof)|\bssize_t"
    )
    users = [file.name for file in NATIVE.glob("*.[ch]") if lacking.search(file.read_text("utf-8"))]
    assert users == ["portable.h"]
