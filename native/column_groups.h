/* The type that groups cells by their keys: see column_groups.c. */

#ifndef MAP_REDUCE_COLUMN_GROUPS_H
#define MAP_REDUCE_COLUMN_GROUPS_H

#include "cells.h"

/* Add it to the module. -1: an exception. */
int add_column_groups_type(PyObject *module);

#endif
