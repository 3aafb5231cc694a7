/* See shared_texts.h. */

#include "shared_texts.h"
#include "hashing.h"
#include "lines.h"

#define SLOTS_MAX ((size_t)1 << 16)
#define PICKLED_BYTES_PER_SLOT 64
#define TEXT_BYTES_MAX 15

struct SharedText {
    uint64_t a, b; /* the string's bytes and length, as packed by load_text() */
    PyObject *text;
};

SharedTexts
new_shared_texts(size_t pickled_bytes)
{
    size_t slots = 64;
    while (slots < SLOTS_MAX && slots * PICKLED_BYTES_PER_SLOT < pickled_bytes) {
        slots *= 2;
    }
    return (SharedTexts){NULL, slots - 1};
}

/* Pack up to 15 bytes into two integers that uniquely identify the string. The reads can overlap, but stay within
 * the string. */
static inline void
load_text(const char *text, size_t bytes, uint64_t *a, uint64_t *b)
{
    const unsigned char *at = (const unsigned char *)text;
    *a = *b = 0;
    if (bytes >= 8) {
        *a = read_8(text);
        *b = read_4(text + bytes - 4) << 32 | (uint64_t)at[bytes - 5] << 24 | at[bytes - 6] << 16 | at[bytes - 7] << 8;
    }
    else if (bytes >= 4) {
        *a = read_4(text) << 32 | read_4(text + bytes - 4);
    }
    else if (bytes) {
        *a = (uint64_t)(at[0] << 16 | at[bytes / 2] << 8 | at[bytes - 1]);
    }
    *b |= bytes;
}

PyObject *
shared_text(SharedTexts *cache, const char *text, size_t bytes)
{
    if (bytes > TEXT_BYTES_MAX) {
        return text_from(text, (Py_ssize_t)bytes, 0, "surrogatepass");
    }
    if (cache->slots == NULL && (cache->slots = PyMem_Calloc(cache->mask + 1, sizeof(SharedText))) == NULL) {
        return PyErr_NoMemory();
    }
    uint64_t a, b;
    load_text(text, bytes, &a, &b);
    SharedText *slot = &cache->slots[mix(a ^ 0x9e3779b97f4a7c15u, b ^ 0xd1b54a32d192ed03u) & cache->mask];
    if (slot->text != NULL && slot->a == a && slot->b == b) {
        return Py_NewRef(slot->text);
    }
    PyObject *made = text_from(text, (Py_ssize_t)bytes, 0, "surrogatepass");
    if (slot->text == NULL) {
        *slot = (SharedText){a, b, Py_XNewRef(made)};
    }
    return made;
}

void
clear_shared_texts(SharedTexts *cache)
{
    for (size_t at = 0; cache->slots != NULL && at <= cache->mask; at++) {
        Py_XDECREF(cache->slots[at].text);
    }
    PyMem_Free(cache->slots);
    cache->slots = NULL;
}
