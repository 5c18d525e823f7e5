/* Tells the servers that a program ends in an orderly way. Its pushes have promised that, so that a
 * server can tell a finished run from a killed one. */
#include "lib/goodbye.h"

#include <stdlib.h>

#include "link/clock.h"
#include "link/request_queue.h"

enum {
    /* Without the answer, closing could reset the connection before the server has read it. */
    GOODBYE_MS = 1000
};

static const struct request_kind goodbye_kind = {
    .what = "goodbye",
    .result = GRADFOLD__V1__RESPONSE__RESULT_GOODBYE,
    .of_connection = true,
};

static void goodbye_ended(struct request *request)
{
    gf_client *client = request->owner;
    client->goodbyes_in_flight--;
    client->driver.news = true;
    request_free(request);
}

/* A server has already taken a lost connection for the end of its client. */
static void goodbye_submit(gf_client *client, struct link *link)
{
    Gradfold__V1__Goodbye message = GRADFOLD__V1__GOODBYE__INIT;
    const bool is_connected = link->state == LINK_READY && link->fate == LINK_CONTINUES;
    if (!link->owes_goodbye || !is_connected || !link->server.takes_goodbye)
        return;
    struct request *request = calloc(1, sizeof *request);
    if (request == NULL)
        return;
    request->kind = &goodbye_kind;
    request->ended = goodbye_ended;
    request->owner = client;
    request_begin(link, request, GOODBYE_MS);
    if (request_pack(request, REQUEST(goodbye, GOODBYE, &message), NULL) != GF_OK) {
        request_free(request);
        return;
    }
    link->owes_goodbye = false;
    client->goodbyes_in_flight++;
    request_submit(request);
}

static bool goodbyes_have_ended(const void *client)
{
    return ((const gf_client *)client)->goodbyes_in_flight == 0;
}

void goodbye_say(gf_client *client)
{
    link_each (link, client)
        goodbye_submit(client, link);
    if (client->goodbyes_in_flight > 0)
        event_loop_until(client, goodbyes_have_ended, client, clock_now_ms() + GOODBYE_MS);
}

void gf_goodbye(gf_client *client)
{
    pthread_mutex_lock(&client->lock);
    goodbye_say(client);
    pthread_mutex_unlock(&client->lock);
}
