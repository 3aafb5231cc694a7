/* Filling a dict of Python's with the results of a job.
 *
 * A large dict does not fit into the processor's cache, and each new key would wait for memory. So keys are made a
 * group at a time, and their places in the dict are fetched together, as in table.h. And when the dict grows, its
 * new table is put on huge pages. Both are only hints: all that changes the dict is PyDict_SetItem.
 */

#ifndef MAP_REDUCE_DICTS_H
#define MAP_REDUCE_DICTS_H

#include "pickles.h"

/* Put the keys and values of a pickled (keys, values) into the dict. 1: it is done, and ``data`` is the end of the
 * pickle; 0: pickle is to read it; -1: an exception. */
int take_pickle(PyObject *dict, const char **data, const char *end, SharedTexts *texts);

#endif
