/* Writing values as items (pickles.h), with the tuples, lists and dicts that they contain.
 *
 * Items have no memo, so an object that occurs twice is written twice. That is wrong for a list or dict, which must
 * still be one object after loading. It is wasteful for a long text or tuple that most values share. Both cases are
 * found here, and left to pickle.
 */

#ifndef MAP_REDUCE_VALUES_H
#define MAP_REDUCE_VALUES_H

#include "pickles.h"

#define KNOWN 256

/* Recent values, or parts of values, that are also referenced elsewhere. All zeros: there are none. */
typedef struct {
    PyObject *objects[KNOWN];
    size_t bytes; /* that repeated objects have taken up */
} Repeats;

void clear_repeats(Repeats *repeats);

/* 1: the value is written; 0: it is not plain, or one of a few objects that are most of the values, and a part of it
 * can be written; -1: an exception. */
int write_value(OutBuffer *out, PyObject *value, Repeats *repeats);

/* Whether the value has a list or dict that can be reached in another way than through the value's one reference.
 * ``is_shared``: an object that contains the value can be. */
int has_shared_mutable(PyObject *value, int is_shared);

/* Return the pickled tuple of one to three lists of values. None: pickle has to write it. NULL: an exception. */
PyObject *pickle_of_lists(PyObject *const *lists, Py_ssize_t count);

#endif
