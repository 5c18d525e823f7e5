#include "lib/view.h"

#include <inttypes.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/param.h>

#include "base/checked.h"
#include "link/report.h"
#include "link/view_pin.h"

enum {
    VIEW_ALIGNMENT = 64,
    ZEROS_BYTES_MIN = 64 * 1024
};

struct gf_view {
    gf_client *client; /* NULL if the view has no pin, or after gf_close() */
    struct list entry; /* entry in client.views */
    struct view_pin *pin;
    struct mapping *zeros;
    void *memory;
};

gf_view *view_new(void)
{
    gf_view *view = calloc(1, sizeof *view);
    if (view != NULL)
        list_init(&view->entry);
    return view;
}

static uint8_t *view_allocate(gf_view *view, uint64_t bytes)
{
    /* the view may have memory for an earlier answer that was not received completely */
    free(view->memory);
    view->memory = NULL;
    if (bytes > SIZE_MAX - VIEW_ALIGNMENT ||
        posix_memalign(&view->memory, VIEW_ALIGNMENT, bytes + (bytes == 0)) != 0)
        return NULL;
    return view->memory;
}

gf_code view_place(gf_view *view, gf_gradient *gradients, size_t n, gf_error *error)
{
    uint64_t total = 0;
    bool fits = true;
    for (size_t i = 0; i < n && fits; i++)
        fits = gradients[i].bytes <= INT64_MAX &&
               checked_add(total, roundup(gradients[i].bytes, (uint64_t)VIEW_ALIGNMENT), &total);
    uint8_t *data = fits ? view_allocate(view, total) : NULL;
    if (data == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a view of %" PRIu64 " bytes",
                      total);
    for (size_t i = 0; i < n; i++) {
        gradients[i].data = data;
        data += roundup(gradients[i].bytes, (uint64_t)VIEW_ALIGNMENT);
    }
    return GF_OK;
}

/* Pages that are only read as zeros need no memory. All views of a client share them. */
static struct mapping *zeros_new(uint64_t bytes)
{
    struct mapping *zeros = calloc(1, sizeof *zeros);
    if (zeros == NULL)
        return NULL;
    zeros->bytes = bytes > ZEROS_BYTES_MIN ? bytes : ZEROS_BYTES_MIN;
    atomic_init(&zeros->refs, 1);
    void *data =
        mmap(NULL, zeros->bytes, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    zeros->data = data;
    if (data != MAP_FAILED)
        return zeros;
    free(zeros);
    return NULL;
}

const void *view_zeros(gf_client *client, gf_view *view, uint64_t bytes)
{
    if (client->zeros == NULL || client->zeros->bytes < bytes) {
        struct mapping *larger = zeros_new(bytes);
        if (larger == NULL)
            return NULL;
        mapping_unref(client->zeros);
        client->zeros = larger;
    }
    mapping_unref(view->zeros);
    view->zeros = client->zeros;
    mapping_ref(view->zeros);
    return view->zeros->data;
}

void view_hold(gf_client *client, gf_view *view, struct view_pin *pin)
{
    view->client = client;
    view->pin = pin;
    list_append(&client->views, &view->entry);
}

void gf_view_free(gf_view *view)
{
    if (view == NULL)
        return;
    gf_client *client = view->client;
    if (client != NULL) {
        pthread_mutex_lock(&client->lock);
        list_remove(&view->entry);
        if (view_pin_end(view->pin->end.link, view->pin))
            event_loop_nudge(client);
        pthread_mutex_unlock(&client->lock);
    } else if (view->pin != NULL) {
        view_pin_end(NULL, view->pin);
    }
    mapping_unref(view->zeros);
    free(view->memory);
    free(view);
}

void views_closed(gf_client *client)
{
    list_each (entry, &client->views) {
        list_remove(entry);
        list_entry(entry, gf_view, entry)->client = NULL;
    }
    mapping_unref(client->zeros);
}
