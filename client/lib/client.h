/* The handle.
 *
 * One lock guards the handle, its links and all requests. The driver (event_loop.h) releases the
 * lock while it sleeps in poll() and while it moves bytes.
 *
 * A handle has a link to each server of its address. The name of a job and the number of its part
 * decide which link sends the requests about it. A link connects when it has a request, so a server
 * that is down delays only its own jobs. */
#pragma once

#include "base/servers.h"
#include "gradfold/gradfold.h"
#include "lib/event_loop.h"
#include "lib/known_jobs.h"
#include "lib/spare.h"
#include "link/link.h"

enum {
    /* To each server, the elastic loop has a link for claims, one for checkpoints, and links for
     * chunks. Each I/O thread needs one of the latter. */
    CHUNK_LINKS_MAX = LINK_THREADS_MAX,
    LINKS_MAX = (2 + CHUNK_LINKS_MAX) * SERVERS_MAX,
    SHARED_BYTES_MIN = 128 << 10 /* a socket is faster for smaller tensors in ordinary memory */
};

struct gf_client {
    pthread_mutex_t lock;
    pthread_cond_t changed; /* signals the end of operations, of a read or write, or of driving */
    struct driver driver;
    uint32_t call_timeout_ms;
    uint32_t connect_timeout_ms; /* a copy of gf_options.connect_timeout_ms */
    size_t pushes_in_flight;     /* number of unfinished pushes, for which gf_flush() waits */
    bool is_shut_down;           /* gf_shutdown() was called: no operation is submitted any more */

    struct list buffers; /* all gf_buffer that are not freed */
    atomic_uint n_buffers;
    _Atomic uint64_t last_buffer; /* the number of the newest buffer */
    struct spare spares[SPARES_MAX];
    struct copies *_Atomic kept_copies; /* see lib/held_push.h; or NULL */
    struct list views;                  /* all gf_view that read memory of the server */
    struct mapping *zeros; /* zeroed memory that views show for sums without contributions */
    struct known_jobs known_jobs;
    struct list earlier_pushes;  /* see lib/own_pushes.h */
    struct list failed_pushes;   /* see lib/failed_pushes.h */
    void *lent_ranges;           /* a tree of tsearch(): see lib/lent_ranges.h */
    unsigned goodbyes_in_flight; /* see lib/goodbye.c */

    struct link_options options; /* has no token and no name; owns the names of files */
    size_t n_links;
    struct link links[];
};

/* Returns the given address, or the default of gf_connect() for NULL. */
const char *client_address(const char *given);

/* Like gf_connect(), but connects only with the first request. address: not NULL. */
gf_code client_open(const char *address, const gf_options *options, gf_client **client,
                    gf_error *error);

/* Makes a handle without links, with room for LINKS_MAX. Each request must name its link: see
 * lib/call.h. Several of its links may lead to the same server. */
gf_code client_open_empty(const gf_client *like, gf_client **client, gf_error *error);

/* Adds a link with the address and the options of like->links[index].
 * io_thread: as for io_thread_take_link(); 0: the driver makes the link's turns */
gf_code client_copy_link(gf_client *client, gf_client *like, size_t index, unsigned io_thread,
                         struct link **link, gf_error *error);

#define link_each(link, client) \
    for (struct link *link = (client)->links; link < (client)->links + (client)->n_links; link++)

/* The link to the server that has the part. */
static inline struct link *client_link(gf_client *client, const char *job, const gf_part *part)
{
    return client->n_links == 1 || job == NULL
               ? client->links
               : &client->links[server_of_part(job, part != NULL ? part->number : 0,
                                               client->n_links)];
}

/* The name of the part for a message, which only reads it. */
static inline char *part_text(const gf_part *part)
{
    return part != NULL ? (char *)(uintptr_t)part->name : NULL;
}

static inline struct job_address client_job_address(gf_client *client, const char *job,
                                                    const gf_part *part)
{
    return (struct job_address){client_link(client, job, part), job, part_text(part)};
}

/* Copies a public structure that begins with its size. The caller may have been compiled with
 * a different version of the header. Fields that the caller does not have become 0. Fields that
 * this library does not have must be 0, or the function returns GF_INVALID_ARGUMENT. So a new field
 * must begin at or after the old sizeof, not in its padding. name: the name of the structure, for
 * the message. */
gf_code args_read(void *args, size_t bytes, const void *given, const char *name, gf_error *error);

/* Replaces GF_DEFAULT_TIMEOUT by the timeout of the handle. */
static inline uint32_t client_timeout_ms(const gf_client *client, uint32_t timeout_ms)
{
    return timeout_ms == GF_DEFAULT_TIMEOUT ? client->call_timeout_ms : timeout_ms;
}
