/* Writes values, including nested tuples, lists and dicts, as pickle items (pickles.h).
 *
 * Items have no memo, so an object that occurs twice is written twice. That is incorrect for a list or dict, which
 * must still be a single object after loading. It is also wasteful for a long string or tuple that most values
 * share. This code detects both cases and leaves them to the pickle module.
 */

#ifndef MAP_REDUCE_VALUES_H
#define MAP_REDUCE_VALUES_H

#include "pickles.h"

#define KNOWN 256

/* Recently written values, or parts of values, that are also referenced elsewhere. A zero-initialized struct is
 * empty. */
typedef struct {
    PyObject *objects[KNOWN];
    size_t bytes; /* total output size of the repeated objects */
} Repeats;

void clear_repeats(Repeats *repeats);

/* Pickle a value. Return 1 on success, or -1 with an exception set. Return 0 if the value is unsupported, or if
 * repeats of a few objects take up too much of the output. In that case, the value may have been partly written. */
int write_value(OutBuffer *out, PyObject *value, Repeats *repeats);

/* Return whether the value contains a list or dict that is reachable other than through the single reference to the
 * value. Set ``is_shared`` if an object that contains the value is itself shared. */
int has_shared_mutable(PyObject *value, int is_shared);

/* Pickle a tuple of one to three lists. Return the bytes, None if the pickle module must write them, or NULL with an
 * exception set. */
PyObject *pickle_of_lists(PyObject *const *lists, Py_ssize_t count);

#endif
