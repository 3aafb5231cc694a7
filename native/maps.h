/* Built-in map functions that count words or lines in a Table. See maps.c. */

#ifndef MAP_REDUCE_MAPS_H
#define MAP_REDUCE_MAPS_H

#include "table.h"

/* Add the functions of maps.c to the module. Return -1 with an exception set on failure. */
int add_maps(PyObject *module);

#endif
