/* malloc settings that speed up tasks. */

#ifndef MAP_REDUCE_ALLOCATOR_H
#define MAP_REDUCE_ALLOCATOR_H

#include "support.h"

/* Add keep_freed() to the module. Return -1 with an exception set on failure. */
int add_allocator_functions(PyObject *module);

#endif
