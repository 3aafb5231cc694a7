/* Creates str objects for cells, and reuses the same object when a short string repeats.
 *
 * Most columns have few distinct values. A cache lookup is faster than creating and freeing a str, and the string's
 * hash is already computed when the map function uses it as a key. The cache is direct-mapped: each string has one
 * possible slot, and replaces the previous entry there. A column with few hits stops using the cache, so that it
 * does not evict the strings of other columns.
 */

#ifndef MAP_REDUCE_TEXT_CACHE_H
#define MAP_REDUCE_TEXT_CACHE_H

#include "support.h"

#define CACHED_WORDS 3
#define CACHED_BYTES_MAX (8 * CACHED_WORDS - 1)
#define CACHE_BITS 12

/* A column stops using the cache once its misses exceed its hits by more than this number. */
#define CACHE_MISSES_MAX 1024

typedef struct {
    uint64_t words[CACHED_WORDS]; /* the string's bytes, padded with zeros; the last byte holds its length */
    PyObject *text;
} CachedText;

/* A zero-initialized struct is a valid empty cache. All strings in one cache must have the same encoding. */
typedef struct {
    CachedText slots[1 << CACHE_BITS];
} TextCache;

/* Decode bytes in an ASCII-compatible encoding, or in UTF-8 if ``encoding`` is NULL. Return NULL with an exception
 * set on failure. */
PyObject *decode_text(const char *data, Py_ssize_t length, const char *encoding);

/* Like decode_text(), but use the cache. Memory must be readable up to ``end``. ``misses`` points to the column's
 * own miss counter, which starts at 0. */
PyObject *cached_text(TextCache *cache, int *misses, const char *data, Py_ssize_t length, const char *end,
                      const char *encoding);

void clear_text_cache(TextCache *cache);

#endif
