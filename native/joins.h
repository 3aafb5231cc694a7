/* The per-item and per-key functions of joins (execution/joins/joins.py), and the keys of distinct and sort.
 *
 * Each make_* function returns a built-in function that is bound to a tuple of settings, like a closure. A step's
 * Python generator calls that function for each item, so time and errors are attributed to the step as for any other
 * function.
 */

#ifndef MAP_REDUCE_JOINS_H
#define MAP_REDUCE_JOINS_H

#include "support.h"

/* Add the functions to the module. Return -1 with an exception set on failure. */
int add_join_functions(PyObject *module);

#endif
