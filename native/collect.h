/* Loops that collect the pairs of map in Python's dicts and lists, and divide their keys among partitions. */

#ifndef MAP_REDUCE_COLLECT_H
#define MAP_REDUCE_COLLECT_H

#include "support.h"

/* Add these functions to the module. -1: an exception. */
int add_collect_functions(PyObject *module);

#endif
