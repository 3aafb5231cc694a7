/* Looks up the results of a job in their pickles, for the functions of a later job.
 *
 * A dict of them costs each worker two objects for each key, and a lookup visits four places that lie far apart. Here
 * the bytes stay as the reduce tasks wrote them (pickles.h), and an index tells where a key and its value are:
 *
 *     place │ tag: 32 bits of the key's hash │ key ──▶ item │ value ──▶ item │
 *
 * - A value becomes an object each time that it is looked up. So values must be numbers or None: a list could be
 *   changed, and a text that map puts into many pairs has to be one object. Keys must be str or int.
 * - Other objects can be equal to such keys, as 1.0 is to 1. They are looked up in ``self.as_dict()``, which the
 *   subclass in pickling/broadcast.py has.
 */

#ifndef MAP_REDUCE_LOOKUP_H
#define MAP_REDUCE_LOOKUP_H

#include "pickles.h"

/* Add the type Lookup to the module. -1: an exception. */
int add_lookup_type(PyObject *module);

#endif
