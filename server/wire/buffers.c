#include "wire/buffers.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "base/mapping.h"

/* The index of the first buffer with at least this number. */
static size_t buffers_search(const struct buffers *b, uint64_t number)
{
    size_t from = 0;
    size_t to = b->n;
    while (from < to) {
        size_t middle = from + (to - from) / 2;
        if (b->list[middle].number < number)
            from = middle + 1;
        else
            to = middle;
    }
    return from;
}

static bool buffers_make_room(struct buffers *b)
{
    if (b->n < b->capacity)
        return true;
    size_t capacity = b->capacity == 0 ? 4 : 2 * b->capacity;
    struct buffer *list = realloc(b->list, capacity * sizeof *list);
    if (!list)
        return false;
    b->list = list;
    b->capacity = capacity;
    return true;
}

enum code buffers_reserve(struct buffers *b, struct budget *budget, uint64_t number, uint64_t bytes,
                          struct error *error)
{
    if (number == 0)
        return error_set(error, CODE_INVALID_ARGUMENT, "the number must be at least 1");
    if (bytes == 0)
        return error_set(error, CODE_INVALID_ARGUMENT, "the size must be at least 1 byte");
    if (buffers_find(b, number))
        return error_set(error, CODE_INVALID_ARGUMENT, "the number is in use");
    if (b->n >= LIMIT_BUFFERS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "a connection can have %d buffers at most",
                         LIMIT_BUFFERS);
    if (!buffers_make_room(b))
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "no memory");
    if (!budget_charge(budget, bytes))
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "with its %" PRIu64 " bytes, the buffers of all clients would exceed the "
                         "server's limit of %" PRIu64 " bytes (GRADFOLDD_MEMORY)",
                         bytes, budget->bytes_max);
    return CODE_OK;
}

void buffers_add(struct buffers *b, struct budget *budget, uint64_t number, struct mapping *mapping)
{
    mapping->all_bytes = &budget->bytes_used;
    size_t at = buffers_search(b, number);
    must(b->n < b->capacity);
    memmove(&b->list[at + 1], &b->list[at], (b->n - at) * sizeof *b->list);
    b->list[at] = (struct buffer){number, mapping};
    b->n++;
}

struct mapping *buffers_find(const struct buffers *b, uint64_t number)
{
    size_t at = buffers_search(b, number);
    return at < b->n && b->list[at].number == number ? b->list[at].mapping : NULL;
}

bool buffers_drop(struct buffers *b, uint64_t number)
{
    struct mapping *mapping = buffers_find(b, number);
    if (!mapping)
        return false;
    size_t at = buffers_search(b, number);
    b->n--;
    memmove(&b->list[at], &b->list[at + 1], (b->n - at) * sizeof *b->list);
    mapping_unref(mapping);
    return true;
}

void buffers_free(struct buffers *b)
{
    for (size_t i = 0; i < b->n; i++)
        mapping_unref(b->list[i].mapping);
    free(b->list);
    *b = (struct buffers){0};
}
