/* See allocator.h. */

#include "allocator.h"
#ifdef __GLIBC__
#include <malloc.h>
#endif
#ifdef __linux__
#include <sys/mman.h>
#endif

/* By default malloc returns each large block to the system, which must then clear the next one page by page. */
static PyObject *
keep_freed(PyObject *Py_UNUSED(module), PyObject *bytes_max)
{
    Py_ssize_t most = PyLong_AsSsize_t(bytes_max);
    if (most == -1 && PyErr_Occurred()) {
        return NULL;
    }
#ifdef __GLIBC__
    mallopt(M_MMAP_THRESHOLD, (int)(most < 32 << 20 ? most : 32 << 20)); /* more is refused */
    mallopt(M_TRIM_THRESHOLD, (int)(most < INT_MAX ? most : INT_MAX));
#endif
    Py_RETURN_NONE;
}

#if defined(MADV_HUGEPAGE) && defined(MADV_FREE)
/* Python keeps small objects in arenas of 1 MiB. Two that lie side by side fill a huge page, which the system
 * clears at once, and for which the processor's tables need one entry instead of 512. */
#define ARENA_BYTES ((size_t)1 << 20)
#define HUGE_PAGE_BYTES (2 * ARENA_BYTES)

static PyObjectArenaAllocator usual;
static char *next_arena; /* an unused one, to take next or to free; interpreters may take it at the same time */

static char *
map_memory(size_t size)
{
    return mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
}

/* Map an aligned huge page. It usually lies right below the previous one, so the system merges them into one
 * mapping; that matters because a process can have only some tens of thousands. */
static char *
map_huge_page(void)
{
    char *result = map_memory(HUGE_PAGE_BYTES);
    if (result == MAP_FAILED || ((uintptr_t)result & (HUGE_PAGE_BYTES - 1)) == 0) {
        return result;
    }
    munmap(result, HUGE_PAGE_BYTES);
    result = map_memory(2 * HUGE_PAGE_BYTES);
    if (result == MAP_FAILED) {
        return result;
    }
    size_t before = -(uintptr_t)result & (HUGE_PAGE_BYTES - 1);
    if (before) {
        munmap(result, before);
    }
    munmap(result + before + HUGE_PAGE_BYTES, HUGE_PAGE_BYTES - before);
    return result + before;
}

static void *
arena_on_huge_page(void *context, size_t size)
{
    char *arena = size == ARENA_BYTES ? __atomic_exchange_n(&next_arena, NULL, __ATOMIC_ACQ_REL) : NULL;
    if (arena != NULL) {
        return arena;
    }
    arena = size == ARENA_BYTES ? map_huge_page() : MAP_FAILED;
    if (arena == MAP_FAILED) {
        return usual.alloc(context, size);
    }
    madvise(arena, HUGE_PAGE_BYTES, MADV_HUGEPAGE);
    char *other = __atomic_exchange_n(&next_arena, arena + ARENA_BYTES, __ATOMIC_ACQ_REL);
    if (other != NULL) {
        munmap(other, ARENA_BYTES);
    }
    return arena;
}

/* While one half of a huge page is in use, the system keeps the other one too, and the container pays for it. So a
 * half that is free waits for the other. If another arena comes first, the page is split, by MADV_FREE for this half. */
static void
free_arena(void *context, void *arena, size_t size)
{
    if (size != ARENA_BYTES) {
        usual.free(context, arena, size);
        return;
    }
    char *first = __atomic_exchange_n(&next_arena, arena, __ATOMIC_ACQ_REL);
    if (first == NULL) {
        return;
    }
    char *second = arena;
    if (((uintptr_t)first ^ (uintptr_t)second) == ARENA_BYTES
        && __atomic_compare_exchange_n(&next_arena, &second, NULL, 0, __ATOMIC_ACQ_REL, __ATOMIC_ACQUIRE)) {
        usual.free(context, first < second ? first : second, HUGE_PAGE_BYTES);
        return;
    }
    madvise(first, ARENA_BYTES, MADV_FREE);
    usual.free(context, first, ARENA_BYTES);
}
#endif

static PyObject *
use_huge_pages(PyObject *Py_UNUSED(module), PyObject *wanted)
{
    int begins = PyObject_IsTrue(wanted);
    if (begins < 0) {
        return NULL;
    }
#if defined(MADV_HUGEPAGE) && defined(MADV_FREE)
    if (usual.alloc == NULL) {
        PyObject_GetArenaAllocator(&usual);
    }
    PyObjectArenaAllocator ours = {usual.ctx, begins ? arena_on_huge_page : usual.alloc, free_arena};
    PyObject_SetArenaAllocator(&ours);
#endif
    Py_RETURN_NONE;
}

static PyMethodDef functions[] = {
    {"keep_freed", keep_freed, METH_O, NULL},
    {"use_huge_pages", use_huge_pages, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_allocator_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
