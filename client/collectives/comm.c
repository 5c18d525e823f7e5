/* A communicator, from gf_comm_init() to gf_comm_destroy(). engine.h tells how it works. */
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "collectives/engine.h"
#include "link/clock.h"
#include "link/report.h"

enum {
    COLLECTIVE_TIMEOUT_MS = 30 * 60 * 1000
};

static void comm_free(gf_comm *comm)
{
    lanes_free(&comm->lanes);
    machine_close(&comm->machine, NULL);
    shards_free(&comm->shards);
    group_free(&comm->group);
    if (comm->wake_fd >= 0)
        close(comm->wake_fd);
    pthread_mutex_destroy(&comm->lock);
    free(comm);
}

static gf_code comm_start(gf_comm *comm, const gf_comm_options *options, gf_error *error)
{
    gf_code code = group_init(&comm->group, options, error);
    if (code == GF_OK)
        code = machine_init(&comm->machine, &comm->group, error);
    if (code == GF_OK)
        code = shards_init(&comm->shards, &comm->group, options, error);
    if (code == GF_OK)
        code = notices_init(&comm->notices, &comm->shards, options->parent, error);
    if (code != GF_OK)
        return code;
    comm->timeout_ms = options->timeout_ms != 0 ? options->timeout_ms : COLLECTIVE_TIMEOUT_MS;
    calls_init(&comm->calls, &comm->shards, options->shown);
    return engine_start(comm, error);
}

gf_code gf_comm_init(const gf_comm_options *options, gf_comm **comm, gf_error *error)
{
    gf_comm_options known;
    if (options == NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot make a communicator without options");
    gf_code code = args_read(&known, sizeof known, options, "gf_comm_options", error);
    if (code != GF_OK)
        return code;
    known.address = client_address(known.address);
    gf_comm *made = calloc(1, sizeof *made);
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a communicator");
    made->wake_fd = -1;
    pthread_mutex_init(&made->lock, NULL);
    list_init(&made->submitted);
    list_init(&made->waiting);
    list_init(&made->begun);
    buckets_init(&made->buckets);
    code = comm_start(made, &known, error);
    if (code != GF_OK) {
        comm_free(made);
        return code;
    }
    *comm = made;
    return report_ok(error);
}

void gf_comm_destroy(gf_comm *comm)
{
    if (comm == NULL)
        return;
    pthread_mutex_lock(&comm->lock);
    comm->is_closing = true;
    pthread_mutex_unlock(&comm->lock);
    engine_wake(comm);
    pthread_join(comm->thread, NULL);
    notices_leave(&comm->notices, comm->completed,
                  comm->calls.is_shown ? comm->calls.part.name : "");
    comm_free(comm);
}

void gf_comm_abort(gf_comm *comm, const char *reason)
{
    pthread_mutex_lock(&comm->lock);
    if (comm->abortion.code == GF_OK)
        report(&comm->abortion, GF_CLIENT_CANCELLED, "%s",
               reason != NULL ? reason : "the communicator was aborted");
    pthread_mutex_unlock(&comm->lock);
    engine_wake(comm);
}

uint64_t gf_comm_stalled_ms(gf_comm *comm)
{
    pthread_mutex_lock(&comm->lock);
    const uint64_t since_ms = comm->stall.since_ms;
    pthread_mutex_unlock(&comm->lock);
    return since_ms != 0 ? clock_now_ms() - since_ms : 0;
}

void gf_comm_missing(gf_comm *comm, char *text, size_t room)
{
    struct words words = {""};
    engine_name_missing(comm, &words);
    if (text != NULL)
        snprintf(text, room, "%s", words.text);
}
