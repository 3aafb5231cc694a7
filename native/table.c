/* See table.h. */

#include "table.h"
#include "lines.h"

#ifdef __linux__
#include <sys/mman.h>
#endif

struct Chunk {
    Chunk *before;
    size_t bytes, taken;
    char characters[];
};

#define INITIAL_SLOTS 256
#define HUGE_PAGE_BYTES ((size_t)2 << 20)
#define CHUNK_BYTES ((size_t)1 << 16)

static size_t
used_max_of(size_t slots)
{
    return slots / 8 * 5;
}

static uint64_t
hash_of(const Table *table, const Slot *slot)
{
    return bytes_of(slot->kind) > 16 ? slot->a : hash_of_short(table->seeds, slot->a, slot->b, slot->kind);
}

/* Allocate empty slots, aligned so that none crosses a cache line. ``*memory`` receives the pointer to free. malloc
 * retains that memory for the next task's table (keep_freed in allocator.c). Large tables use huge pages, because
 * slots are accessed in random order, and with small pages most accesses would miss the TLB. */
static Slot *
new_slots(size_t count, void **memory)
{
    size_t bytes = count * sizeof(Slot), unit = bytes < HUGE_PAGE_BYTES ? sizeof(Slot) : HUGE_PAGE_BYTES;
    /* Align manually, because glibc's aligned_alloc may never reuse the memory once it is freed. */
    char *result = *memory = PyMem_RawMalloc(bytes + unit);
    if (result == NULL) {
        return NULL;
    }
    result += -(uintptr_t)result % unit;
#ifdef MADV_HUGEPAGE
    if (unit == HUGE_PAGE_BYTES) {
        madvise(result, bytes, MADV_HUGEPAGE);
    }
#endif
    return memset(result, 0, bytes);
}

/* Free the table's slots and install new ones. */
static void
set_slots(Table *table, Slot *slots, void *memory, size_t count)
{
    PyMem_RawFree(table->memory);
    table->memory = memory;
    table->slots = slots;
    table->mask = count - 1;
    table->used_max = used_max_of(count);
}

static int
grow(Table *table)
{
    size_t count = 2 * (table->mask + 1), mask = count - 1;
    void *memory;
    Slot *slots = new_slots(count, &memory);
    if (slots == NULL) {
        return -1;
    }
    for (size_t old = 0; old <= table->mask; old++) {
        Slot *slot = &table->slots[old];
        if (slot->kind) {
            size_t at = hash_of(table, slot) & mask;
            while (slots[at].kind) {
                at = (at + 1) & mask;
            }
            slots[at] = *slot;
        }
    }
    set_slots(table, slots, memory, count);
    track_bytes(&table->held_bytes, table->held_bytes + count / 2 * sizeof(Slot));
    return 0;
}

/* Copy a long key's characters into memory that the table owns. Return NULL if out of memory. */
static const char *
copy_key(Table *table, const char *key, size_t bytes)
{
    Chunk *chunk = table->chunks;
    if (chunk == NULL || chunk->bytes - chunk->taken < bytes) {
        size_t size = bytes > CHUNK_BYTES / 4 ? bytes : CHUNK_BYTES;
        chunk = PyMem_RawMalloc(sizeof(Chunk) + size);
        if (chunk == NULL) {
            return NULL;
        }
        *chunk = (Chunk){table->chunks, size, 0};
        table->chunks = chunk;
        track_bytes(&table->held_bytes, table->held_bytes + sizeof(Chunk) + size);
    }
    char *copy = chunk->characters + chunk->taken;
    memcpy(copy, key, bytes);
    chunk->taken += bytes;
    return copy;
}

/* Add one staged pair. Return 1 on success, 0 if the sum would overflow or the table is full, or -1 if out of
 * memory. */
static int
add_one(Table *table, Staged *pair)
{
    size_t bytes = bytes_of(pair->kind);
    for (size_t at = pair->hash & table->mask;; at = (at + 1) & table->mask) {
        Slot *slot = &table->slots[at];
        if (slot->kind == pair->kind && slot->a == pair->a &&
            (bytes <= 16 ? slot->b == pair->b
                         : !memcmp((char *)(uintptr_t)slot->b, (char *)(uintptr_t)pair->b, bytes))) {
            int64_t sum;
            if (add_overflows(slot->sum, pair->value, &sum)) {
                return 0;
            }
            slot->sum = sum;
            pair->number = slot->number;
            return 1;
        }
        if (slot->kind == 0) {
            uint64_t b = pair->b;
            if (table->used == UINT32_MAX) {
                return 0;
            }
            if (table->used == table->used_max) {
                return grow(table) < 0 ? -1 : add_one(table, pair);
            }
            if (bytes > 16) {
                b = (uint64_t)(uintptr_t)copy_key(table, (char *)(uintptr_t)b, bytes);
                if (b == 0) {
                    return -1;
                }
            }
            pair->number = (uint32_t)table->used++;
            *slot = (Slot){pair->a, b, pair->value, pair->kind, pair->number};
            return 1;
        }
    }
}

void
forget_order(Table *table)
{
    PyMem_RawFree(table->order);
    table->order = NULL;
}

int
add_staged(Table *table)
{
    int count = table->staged, done = 0;
    table->staged = 0;
    if (table->order != NULL) {
        forget_order(table);
    }
    for (; done < count; done++) {
        int added = add_one(table, &table->group[done]);
        if (added <= 0) {
            return added < 0 ? -1 : done;
        }
    }
    return done;
}

const char *
characters_of(const Slot *slot, char buffer[16])
{
    size_t bytes = bytes_of(slot->kind);
    if (bytes > 16) {
        return (const char *)(uintptr_t)slot->b;
    }
    memcpy(buffer, &slot->a, 8);
    memcpy(buffer + 8, &slot->b, 8);
    return buffer;
}

PyObject *
key_of(const Slot *slot)
{
    char buffer[16];
    if (is_item(slot->kind)) {
        return value_of_item(characters_of(slot, buffer));
    }
    int width = width_of(slot->kind);
    Py_ssize_t length = (Py_ssize_t)bytes_of(slot->kind) / width;
    return PyUnicode_FromKindAndData(width, characters_of(slot, buffer), length);
}

uint64_t
slot_partition_hash(const Slot *slot, uint64_t prime)
{
    char buffer[16];
    size_t bytes = bytes_of(slot->kind);
    const char *key = characters_of(slot, buffer);
    if (is_item(slot->kind)) {
        Py_hash_t hash = hash_of_item(key);
        return hash == -1 ? UINT64_MAX : partition_hash(hash, prime);
    }
    return partition_hash(bytes ? PyHash_GetFuncDef()->hash(key, (Py_ssize_t)bytes) : 0, prime);
}

static char *
put_key(char *at, const Slot *slot)
{
    char buffer[16];
    const char *text = characters_of(slot, buffer);
    size_t bytes = bytes_of(slot->kind);
    if (is_item(slot->kind)) {
        return (char *)memcpy(at, text, bytes) + bytes;
    }
    int ascii = bytes <= 16 ? ((slot->a | slot->b) & 0x8080808080808080u) == 0 : is_ascii(text, (Py_ssize_t)bytes);
    if (width_of(slot->kind) == 1 && ascii) {
        return put_text(at, text, bytes);
    }
    PyObject *key = key_of(slot);
    PyObject *encoded = key == NULL ? NULL : PyUnicode_AsEncodedString(key, "utf-8", "surrogatepass");
    Py_XDECREF(key);
    if (encoded == NULL) {
        return NULL;
    }
    at = put_text(at, PyBytes_AS_STRING(encoded), (size_t)PyBytes_GET_SIZE(encoded));
    Py_DECREF(encoded);
    return at;
}

PyObject *
pickle_of(Slot *const *slots, Py_ssize_t count, int counts)
{
    size_t bytes_max = HEAD_BYTES + 16;
    for (Py_ssize_t at = 0; at < count; at++) {
        PREFETCH(slots[at + PREFETCH_DISTANCE < count ? at + PREFETCH_DISTANCE : at]);
        bytes_max += 2 * bytes_of(slots[at]->kind) + 15; /* a Latin-1 character needs at most two bytes in UTF-8 */
    }
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)bytes_max);
    if (made == NULL) {
        return NULL;
    }
    char *to = put_mark(PyBytes_AS_STRING(made) + HEAD_BYTES);
    for (Py_ssize_t at = 0; at < count; at++) {
        const Slot *later = slots[at + PREFETCH_DISTANCE < count ? at + PREFETCH_DISTANCE : at];
        PREFETCH(bytes_of(later->kind) > 16 ? (const void *)(uintptr_t)later->b : later);
        to = put_key(to, slots[at]);
        if (to == NULL) {
            Py_DECREF(made);
            return NULL;
        }
    }
    to = put_end_of_list(to);
    if (counts) {
        to = put_empty_list(to);
    }
    to = put_mark(to);
    for (Py_ssize_t at = 0; at < count; at++) {
        PREFETCH(slots[at + PREFETCH_DISTANCE < count ? at + PREFETCH_DISTANCE : at]);
        to = put_value(to, slots[at]->sum);
    }
    return finish_pickle(made, put_end_of_list(to), counts ? 3 : 2);
}

void
free_table_contents(Table *table)
{
    for (Chunk *chunk = table->chunks; chunk != NULL;) {
        Chunk *before = chunk->before;
        PyMem_RawFree(chunk);
        chunk = before;
    }
    table->chunks = NULL;
    forget_order(table);
    /* Detach the log first, because freeing a value can run Python code. */
    Log log = table->log;
    table->log = (Log){NULL, NULL, 0, 0};
    for (size_t at = 0; at < log.count; at++) {
        Py_DECREF(log.values[at]);
    }
    PyMem_RawFree(log.values);
    PyMem_RawFree(log.numbers);
}

int
reset_table(Table *table)
{
    void *memory;
    Slot *slots = new_slots(INITIAL_SLOTS, &memory);
    if (slots == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    free_table_contents(table);
    set_slots(table, slots, memory, INITIAL_SLOTS);
    table->used = 0;
    table->number_types = (NumberTypes){{0}};
    track_bytes(&table->held_bytes, INITIAL_SLOTS * sizeof(Slot));
    return 0;
}
