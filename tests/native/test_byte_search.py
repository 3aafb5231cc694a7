"""Compares ``native/byte_search.h`` with a simple loop, with and without SSE2 or NEON."""

import ctypes
import mmap
import os
import platform
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.posix

NATIVE = Path(__file__).parents[2] / "native"
COMPILER = os.environ.get("CC", "cc").split()
PLAIN = ["-U__SSE2__", "-DMAP_REDUCE_PORTABLE"]
LENGTH_MAX = 50  # three blocks and a remainder

# The checks are written in C, because Python would be too slow, especially under emulation.
CHECKS = """
#include <string.h>
#include "byte_search.h"

int uses_blocks(void)
{
#ifdef BITS_PER_BYTE
    return 1;
#else
    return 0;
#endif
}

/* Put each byte at each position of a text, alone and then with stops at all later positions.
 * Returns the number of wrong results. is_stop has a flag for each byte. */
int count_wrong(char *text, int length, int filler, const unsigned char *s, const char *is_stop)
{
    StopBytes stops = {s[0], s[1], s[2], s[3]};
    memset(text, filler, length);
    int wrong = find_stop(text, text + length, stops) != text + length;
    for (int position = 0; position < length; position++) {
        for (int byte = 0; byte < 512; byte++) {
            memset(text, filler, length);
            text[position] = (char)byte;
            if (byte >= 256) {
                memset(text + position + 1, stops.second, length - position - 1);
            }
            int expected = 0;
            while (expected < length && !is_stop[(unsigned char)text[expected]]) {
                expected++;
            }
            wrong += find_stop(text, text + length, stops) != text + expected;
        }
    }
    return wrong;
}
"""


@pytest.fixture(scope="module", params=[[], PLAIN], ids=["blocks", "plain"])
def c(request, tmp_path_factory):
    if not shutil.which(COMPILER[0]):
        pytest.skip("there is no C compiler")
    library = tmp_path_factory.mktemp("search") / "search.so"
    flags = ["-std=c11", "-O2", "-shared", "-fPIC", *request.param, f"-I{NATIVE}"]
    command = [*COMPILER, *flags, "-xc", "-", "-o", library]
    subprocess.run(command, input=CHECKS, text=True, check=True)
    made = ctypes.CDLL(str(library))
    if platform.machine() in ("x86_64", "aarch64", "arm64"):
        assert made.uses_blocks() == (request.param != PLAIN)
    return made


@pytest.fixture
def end_of_memory():
    """The address of an unreadable guard page that directly follows a readable page."""
    with mmap.mmap(-1, 2 * mmap.PAGESIZE) as pages:
        end = ctypes.addressof(ctypes.c_char.from_buffer(pages)) + mmap.PAGESIZE
        protect = ctypes.CDLL(None).mprotect
        assert protect(ctypes.c_void_p(end), ctypes.c_size_t(mmap.PAGESIZE), 0) == 0
        yield end


@pytest.mark.parametrize(
    "stops",
    [b",\r\n\0", b'"\\\\\x1f', b"\xa7\xff\x80\0"],
    ids=["csv", "json", "beyond-ascii"],
)
@pytest.mark.parametrize("filler", b"a\xc3")
@pytest.mark.sampled
def test_search_finds_first_stop_byte_without_reading_past_the_end(c, end_of_memory, stops, filler):
    is_stop = bytes(byte in stops[:3] or byte <= stops[3] for byte in range(256))
    for length in range(LENGTH_MAX + 1):  # This also covers every alignment of the start address.
        text = ctypes.c_void_p(end_of_memory - length)
        assert c.count_wrong(text, length, filler, stops, is_stop) == 0, length
