/* A hash table that assigns ids to distinct sequences of 64-bit words (cells.h), from 0 in insertion order. */

#ifndef MAP_REDUCE_NUMBERING_H
#define MAP_REDUCE_NUMBERING_H

#include "cells.h"
#include "hashing.h"

typedef struct {
    uint32_t hash;
    uint32_t entry; /* offset of the sequence in ``words``; 0 if the slot is empty */
} NumberingSlot;

typedef struct {
    NumberingSlot *slots;
    uint64_t *words;  /* the sequences, each preceded by a word with its length and id */
    uint32_t *starts; /* id -> offset of the sequence in ``words`` */
    size_t slot_count, word_count, word_capacity, count, start_capacity;
} Numbering;

/* Random seeds prevent an attacker from choosing keys that collide. */
static inline uint32_t
hash_words(const uint64_t seeds[2], const uint64_t *words, size_t count)
{
    uint64_t hash = seeds[0];
    for (size_t at = 0; at < count; at += 2) {
        hash = mix(words[at] ^ hash, (at + 1 < count ? words[at + 1] : 0) ^ seeds[1]);
    }
    return (uint32_t)mix(hash ^ seeds[0], seeds[1] | 1);
}

static inline const uint64_t *
numbered_words(const Numbering *table, size_t number)
{
    return table->words + table->starts[number];
}

static inline size_t
numbering_bytes(const Numbering *table)
{
    return table->slot_count * sizeof(NumberingSlot) + table->word_count * 8 + table->count * 4;
}

static inline void
clear_numbering(Numbering *table)
{
    PyMem_RawFree(table->slots);
    PyMem_RawFree(table->words);
    PyMem_RawFree(table->starts);
    *table = (Numbering){0};
}

/* Double the number of slots. Return -1 with an exception set on failure. */
static inline int
grow_numbering(Numbering *table)
{
    size_t count = Py_MAX(2 * table->slot_count, 256);
    NumberingSlot *slots = PyMem_RawCalloc(count, sizeof(NumberingSlot));
    if (slots == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    for (size_t old = 0; old < table->slot_count; old++) {
        if (table->slots[old].entry) {
            size_t at = table->slots[old].hash & (count - 1);
            while (slots[at].entry) {
                at = (at + 1) & (count - 1);
            }
            slots[at] = table->slots[old];
        }
    }
    PyMem_RawFree(table->slots);
    table->slots = slots;
    table->slot_count = count;
    return 0;
}

static inline void
prefetch_slot(const Numbering *table, uint32_t hash)
{
    if (table->slot_count) {
        PREFETCH(&table->slots[hash & (table->slot_count - 1)]);
    }
}

static inline int
are_same_words(const uint64_t *words, const uint64_t *others, size_t count)
{
    size_t at = 0;
    while (at < count && words[at] == others[at]) {
        at++;
    }
    return at == count;
}

/* Return the id of a word sequence, inserting the sequence if it is new. Return -1 with an exception set on failure. */
static inline int64_t
number_of(Numbering *table, const uint64_t *words, size_t count, uint32_t hash)
{
    if (3 * table->count >= table->slot_count && grow_numbering(table) < 0) {
        return -1;
    }
    size_t mask = table->slot_count - 1, at = hash & mask;
    for (; table->slots[at].entry; at = (at + 1) & mask) {
        const uint64_t *known = table->words + table->slots[at].entry;
        if (table->slots[at].hash == hash && known[-1] >> 32 == count && are_same_words(known, words, count)) {
            return (uint32_t)known[-1];
        }
    }
    size_t entry = table->word_count + 1;
    if (entry + count > UINT32_MAX) {
        PyErr_NoMemory();
        return -1;
    }
    if (reserve(&table->words, &table->word_capacity, entry + count, sizeof(uint64_t)) < 0 ||
        reserve(&table->starts, &table->start_capacity, table->count + 1, sizeof(uint32_t)) < 0) {
        return -1;
    }
    table->words[entry - 1] = (uint64_t)count << 32 | table->count;
    memcpy(table->words + entry, words, count * sizeof(uint64_t));
    table->word_count = entry + count;
    table->slots[at] = (NumberingSlot){hash, (uint32_t)entry};
    table->starts[table->count] = (uint32_t)entry;
    return (int64_t)table->count++;
}

#endif
