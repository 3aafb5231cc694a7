/* Loops over whole lists of keys, values or results. */

#ifndef MAP_REDUCE_LISTS_H
#define MAP_REDUCE_LISTS_H

#include "support.h"

/* Add the functions of lists.c to the module. Return -1 with an exception set on failure. */
int add_lists_functions(PyObject *module);

#endif
