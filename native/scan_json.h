/* The scanner for JSON Lines. See scan_json.c. */

#ifndef MAP_REDUCE_SCAN_JSON_H
#define MAP_REDUCE_SCAN_JSON_H

#include "cells.h"

PyObject *scan_json(PyObject *module, PyObject *args);

#endif
