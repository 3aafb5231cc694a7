/* Fragments: items that have been cut out of a pickle (pickle_split.h), and can be spliced into another one.
 *
 * A fragment's *code* is the item's opcodes. Its *imports* are the loaded objects that it shares with other items,
 * such as its class and its attribute names. Each NEXT_BUFFER opcode in the code stands for the next import, so
 * ``pickle.loads(code + STOP, buffers=imports)`` loads the item.
 */

#ifndef MAP_REDUCE_FRAGMENTS_H
#define MAP_REDUCE_FRAGMENTS_H

#include "pickles.h"

/* Number of memo indices that a fragment can use for objects that occur repeatedly within the item. */
#define LOCAL_SLOTS 32

/* Create a fragment from bytes and a tuple. Return NULL with an exception set on failure. */
PyObject *new_fragment(PyObject *code, PyObject *imports);

int is_fragment(PyObject *value);

/* A fragment's __reduce_ex__ method, which ignores the protocol. */
PyObject *fragment_reduce(PyObject *self, PyObject *protocol);

/* Write BINGET or BINPUT, or its long form, into at least 5 reserved bytes. Return the end of the output. */
static inline char *
put_memo_opcode(char *at, int is_fetch, Py_ssize_t slot)
{
    int is_short = slot < 256;
    *at++ = (char)(is_fetch ? (is_short ? BINGET : LONG_BINGET) : (is_short ? BINPUT : LONG_BINPUT));
    return put_number(at, (uint64_t)slot, is_short ? 1 : 4);
}

/* Add Fragment, dump_fragments() and load_fragments() to the module. Return -1 with an exception set on failure. */
int add_fragments(PyObject *module);

#endif
