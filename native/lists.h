/* Loops over whole lists of keys, values or results. */

#ifndef MAP_REDUCE_LISTS_H
#define MAP_REDUCE_LISTS_H

#include "support.h"

/* Add these functions to the module. -1: an exception. */
int add_lists_functions(PyObject *module);

#endif
