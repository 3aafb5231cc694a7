/* Finds word and line boundaries in UTF-8 text. */

#ifndef MAP_REDUCE_WORDS_H
#define MAP_REDUCE_WORDS_H

#include "hashing.h"

/* Equivalent to str.isspace() for an ASCII character. */
static inline int
is_space(char letter)
{
    unsigned char code = (unsigned char)letter;
    return (unsigned char)(code - '\t') <= '\r' - '\t' || (unsigned char)(code - 28) <= ' ' - 28;
}

/* Return the end of the word at ``at``. The search tests eight bytes at a time, which covers most words in one step. */
static inline const char *
word_end(const char *at, const char *end)
{
#if PY_LITTLE_ENDIAN
    while (end - at >= 8) {
        const uint64_t each = 0x0101010101010101u, high = 0x80 * each;
        uint64_t low = ~((read_8(at) | high) - '!' * each) & high; /* flags bytes whose low 7 bits are below '!' */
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

/* Return the end of the line at ``at``, excluding its terminator, and set ``*next`` to the start of the next line. */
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

/* Return a pointer to the first non-ASCII byte, or ``end`` if there is none. */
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
