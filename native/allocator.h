/* Settings of malloc that make tasks faster. */

#ifndef MAP_REDUCE_ALLOCATOR_H
#define MAP_REDUCE_ALLOCATOR_H

#include "support.h"

/* Add these functions to the module. -1: an exception. */
int add_allocator_functions(PyObject *module);

#endif
