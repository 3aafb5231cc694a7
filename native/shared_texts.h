/* A cache that shares one str object for each short string that repeats inside tuples and dicts.
 *
 * Dict keys repeat from row to row, and so do the elements of tuple keys. A shared str saves memory and is hashed
 * only once. Entries are never evicted, because frequent strings tend to appear first.
 */

#ifndef MAP_REDUCE_SHARED_TEXTS_H
#define MAP_REDUCE_SHARED_TEXTS_H

#include "support.h"

typedef struct SharedText SharedText;

/* A zero-initialized struct is a valid empty cache. */
typedef struct {
    SharedText *slots; /* allocated on first use */
    size_t mask;       /* number of slots - 1 */
} SharedTexts;

/* Return an empty cache that is sized for ``pickled_bytes`` bytes of pickled data. */
SharedTexts new_shared_texts(size_t pickled_bytes);

/* Decode UTF-8, reusing a cached str if possible. Return NULL with an exception set on failure. */
PyObject *shared_text(SharedTexts *cache, const char *text, size_t bytes);

void clear_shared_texts(SharedTexts *cache);

#endif
