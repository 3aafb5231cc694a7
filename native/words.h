/* Finds the ends of words and lines in UTF-8. */

#ifndef MAP_REDUCE_WORDS_H
#define MAP_REDUCE_WORDS_H

#include "hashing.h"

/* As str.isspace() has it, for ASCII. */
static inline int
is_space(char letter)
{
    unsigned char code = (unsigned char)letter;
    return (unsigned char)(code - '\t') <= '\r' - '\t' || (unsigned char)(code - 28) <= ' ' - 28;
}

/* Where the word ends: eight bytes at a time, as few words have more. */
static inline const char *
word_end(const char *at, const char *end)
{
#if PY_LITTLE_ENDIAN
    while (end - at >= 8) {
        const uint64_t each = 0x0101010101010101u, high = 0x80 * each;
        uint64_t low = ~((read_8(at) | high) - '!' * each) & high; /* in each byte below '!' */
        if (low) {
            at += trailing_zeros(low) / 8;
            if (is_space(*at)) {
                return at;
            }
            at++;
        }
        else {
            at += 8;
        }
    }
#endif
    while (at < end && !is_space(*at)) {
        at++;
    }
    return at;
}

/* Where a line ends, and in *next where the one after it begins. */
static inline const char *
line_end(const char *at, const char *end, const char **next)
{
    const char *stop = memchr(at, '\n', (size_t)(end - at));
    if (stop == NULL) {
        return *next = end;
    }
    *next = stop + 1;
    return stop > at && stop[-1] == '\r' ? stop - 1 : stop;
}

/* The position of the first byte that is not ASCII. */
static inline const char *
first_other(const char *at, const char *end)
{
    for (; end - at >= 8; at += 8) {
        if (read_8(at) & 0x8080808080808080u) {
            break;
        }
    }
    while (at < end && (unsigned char)*at < 128) {
        at++;
    }
    return at;
}

#endif
