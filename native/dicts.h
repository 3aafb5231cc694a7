/* Filling a dict of Python's with the results of a job.
 *
 * Unlike pickle, this makes one object of the equal texts in tuples and dicts (shared_texts.h), which saves memory.
 */

#ifndef MAP_REDUCE_DICTS_H
#define MAP_REDUCE_DICTS_H

#include "pickles.h"

/* Put the keys and values of a pickled (keys, values) into the dict. 1: it is done, and ``data`` is the end of the
 * pickle; 0: pickle is to read it; -1: an exception. */
int take_pickle(PyObject *dict, const char **data, const char *end, SharedTexts *texts);

#endif
