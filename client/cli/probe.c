#include "probe.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>

struct probe {
    char address[SERVER_TEXT_MAX]; /* a copy, because another member can take the server's place */
    struct http_client http;
    pthread_t thread;
    atomic_bool is_done;
};

static void *probe_run(void *context)
{
    struct probe *probe = context;
    free(http_get(&probe->http, "/healthz"));
    atomic_store(&probe->is_done, true);
    return nullptr;
}

static void probe_free(struct probe *probe)
{
    http_client_close(&probe->http);
    free(probe);
}

struct probe *probe_start(const struct http_client *server, long timeout_ms)
{
    struct probe *probe = calloc(1, sizeof *probe);
    if (probe == nullptr)
        return nullptr;
    snprintf(probe->address, sizeof probe->address, "%s", server->address);
    if (http_client_open_like(&probe->http, probe->address, server, timeout_ms) == STATUS_DONE) {
        if (pthread_create(&probe->thread, nullptr, probe_run, probe) == 0)
            return probe;
    }
    probe_free(probe);
    return nullptr;
}

bool probe_is_done(const struct probe *probe)
{
    return atomic_load(&probe->is_done);
}

bool probe_finish(struct probe *probe)
{
    pthread_join(probe->thread, nullptr);
    const bool has_answer = !http_lacks_answer(&probe->http);
    probe_free(probe);
    return has_answer;
}
