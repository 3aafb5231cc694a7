/* Loads a pickled tuple of lists (pickle_scan.h), but leaves most values as fragments (fragments.h).
 *
 * Only the pickle's *skeleton* is loaded, in which None replaces each of those values. A value stays in the skeleton
 * if a later value refers to any part of it, so objects are shared exactly as in the whole pickle.
 *
 * The skeleton is loaded in two steps. Its *head* ends before the first fragment, and defines all classes and functions
 * that the fragments call. If the caller rejects these, the *tail* keeps all its values. Custom unpickling methods
 * therefore run once for each object, and in the pickle's order.
 */

#ifndef MAP_REDUCE_PICKLE_SPLIT_H
#define MAP_REDUCE_PICKLE_SPLIT_H

#include "support.h"

/* Add split_pickle() to the module. Return -1 with an exception set on failure. */
int add_split_functions(PyObject *module);

#endif
