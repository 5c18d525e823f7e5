/* Views need the core's mutex, because any loop can answer a pull. */
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>

#include "core/requests/pull.h"
#include "net/sharing.h"
#include "proto/descriptors.h"

/* -- Segments -- */

static bool views_know(const struct views *v, uint64_t segment)
{
    for (size_t i = 0; i < v->n_known; i++)
        if (v->known[i] == segment)
            return true;
    return false;
}

/* Makes space for one more known segment. */
static bool views_make_room(struct views *v)
{
    if (v->n_known < v->capacity)
        return true;
    size_t capacity = v->capacity == 0 ? 8 : 2 * v->capacity;
    uint64_t *known = realloc(v->known, capacity * sizeof *known);
    if (!known)
        return false;
    v->known = known;
    v->capacity = capacity;
    return true;
}

/* Moves the segments that do not exist any more to the front. Returns how many. */
static size_t sort_retired(struct views *v, const struct core *core)
{
    size_t n = 0;
    for (size_t i = 0; i < v->n_known; i++) {
        uint64_t segment = v->known[i];
        if (core_segment_exists(core, segment))
            continue;
        v->known[i] = v->known[n];
        v->known[n++] = segment;
    }
    return n;
}

/* -- Views -- */

bool views_show(struct views *v, const struct core *core, const struct segment *segment,
                struct view_reply *view)
{
    if (!views_make_room(v))
        return false;
    *view = (struct view_reply){.segment = segment, .fd = NO_DESCRIPTOR, .retired = v->known};
    if (!views_know(v, segment->id)) {
        /* A copy, because the segment can be closed before the reply has left. */
        view->fd = fcntl(segment->fd, F_DUPFD_CLOEXEC, 0);
        if (view->fd < 0)
            return false;
    }
    view->n_retired = sort_retired(v, core);
    return true;
}

void views_hold(struct views *v, const struct view_reply *view, uint64_t id, struct pull *pull)
{
    must(v->n < LIMIT_VIEWS);
    v->n_known -= view->n_retired; /* the retired ones are at the front */
    memmove(v->known, v->known + view->n_retired, v->n_known * sizeof *v->known);
    if (view->fd != NO_DESCRIPTOR)
        v->known[v->n_known++] = view->segment->id;
    v->held[v->n++] = (struct view){id, pull};
}

struct pull *views_end(struct views *v, uint64_t id)
{
    for (unsigned i = 0; i < v->n; i++) {
        if (v->held[i].id != id)
            continue;
        struct pull *pull = v->held[i].pull;
        v->held[i] = v->held[--v->n];
        return pull;
    }
    return NULL;
}
