/* Loads a job's results into a Python dict.
 *
 * Unlike pickle, this code shares one object among equal strings in tuples and dicts (shared_texts.h), which saves
 * memory.
 */

#ifndef MAP_REDUCE_DICTS_H
#define MAP_REDUCE_DICTS_H

#include "pickles.h"

/* Insert the contents of a pickled (keys, values) tuple into the dict. On success, return 1 and advance ``*data`` to
 * the end of the pickle. Return 0 if the pickle module must read the data, or -1 with an exception set. */
int take_pickle(PyObject *dict, const char **data, const char *end, SharedTexts *texts);

#endif
