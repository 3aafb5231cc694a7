/* See text_cache.h. */

#include "text_cache.h"
#include "lines.h"

PyObject *
decode_text(const char *data, Py_ssize_t length, const char *encoding)
{
    if (length == 1 && is_ascii(data, 1)) { /* Python has a singleton for each ASCII character */
        return PyUnicode_FromOrdinal(*data);
    }
    if (encoding != NULL && !is_ascii(data, length)) {
        return PyUnicode_Decode(data, length, encoding, NULL);
    }
    return text_from(data, length, 0, NULL);
}

/* Fill ``words`` in the format of CachedText. Reading and masking whole words is faster than copying ``length``
 * bytes. */
static inline void
load_words(uint64_t *words, const char *data, Py_ssize_t length)
{
    static const uint64_t ones_then_zeros[2 * CACHED_WORDS] = {UINT64_MAX, UINT64_MAX, UINT64_MAX};
    const char *masks = (const char *)(ones_then_zeros + CACHED_WORDS) - length;
    for (int at = 0; at < CACHED_WORDS; at++) {
        uint64_t word, mask;
        memcpy(&word, data + 8 * at, 8);
        memcpy(&mask, masks + 8 * at, 8);
        words[at] = word & mask;
    }
    words[CACHED_WORDS - 1] |= (uint64_t)length << (PY_LITTLE_ENDIAN ? 56 : 0);
}

PyObject *
cached_text(TextCache *cache, int *misses, const char *data, Py_ssize_t length, const char *end, const char *encoding)
{
    if (*misses > CACHE_MISSES_MAX || length > CACHED_BYTES_MAX || end - data < 8 * CACHED_WORDS) {
        return decode_text(data, length, encoding);
    }
    uint64_t words[CACHED_WORDS];
    load_words(words, data, length);
    uint64_t hash = words[0] * 0x9e3779b97f4a7c15u + words[1] * 0xc2b2ae3d27d4eb4fu + words[2] * 0x165667b19e3779f9u;
    CachedText *slot = &cache->slots[((hash ^ hash >> 32) * 0x9e3779b97f4a7c15u) >> (64 - CACHE_BITS)];
    uint64_t difference = (slot->words[0] ^ words[0]) | (slot->words[1] ^ words[1]) | (slot->words[2] ^ words[2]);
    if (difference == 0 && slot->text != NULL) {
        *misses -= *misses > 0;
        return Py_NewRef(slot->text);
    }
    ++*misses;
    PyObject *text = decode_text(data, length, encoding);
    if (text != NULL) {
        memcpy(slot->words, words, sizeof words);
        Py_XSETREF(slot->text, Py_NewRef(text));
    }
    return text;
}

void
clear_text_cache(TextCache *cache)
{
    for (size_t at = 0; at < Py_ARRAY_LENGTH(cache->slots); at++) {
        Py_CLEAR(cache->slots[at].text);
    }
}
