/* Deep copies of plain values. */

#ifndef MAP_REDUCE_COPIES_H
#define MAP_REDUCE_COPIES_H

#include "support.h"

/* Add copy_tree() to the module. Return -1 with an exception set on failure. */
int add_copy_functions(PyObject *module);

#endif
