/* Loops that collect a map function's pairs in Python dicts and lists, and assign their keys to partitions. */

#ifndef MAP_REDUCE_COLLECT_H
#define MAP_REDUCE_COLLECT_H

#include "support.h"

/* Add the functions of collect.c to the module. Return -1 with an exception set on failure. */
int add_collect_functions(PyObject *module);

#endif
