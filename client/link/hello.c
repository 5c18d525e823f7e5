#include "link/hello.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "link/report.h"
#include "link/request_queue.h"

struct hello {
    struct request request;
    struct hello_answer answer;
    bool offers_lossless;
};

/* Copies a ticket or a proof, which are hexadecimal digits. Ignores other text, because the ticket
 * is sent to a Unix socket that may belong to another program. */
static void hello_copy(char to[static 64], const char *text)
{
    if (text != NULL && text[strspn(text, "0123456789abcdef")] == '\0')
        snprintf(to, 64, "%s", text);
}

/* Servers of later versions may have different answers. */
static int survives(const Gradfold__V1__HelloResult *result)
{
    bool known = result->survives == GRADFOLD__V1__SURVIVES__SURVIVES_SERVER ||
                 result->survives == GRADFOLD__V1__SURVIVES__SURVIVES_MACHINE;
    return result->has_survives && known ? (int)result->survives
                                         : (int)GRADFOLD__V1__SURVIVES__SURVIVES_NOTHING;
}

static gf_code hello_accept(struct link *link, struct request *request,
                            const Gradfold__V1__Response *response, gf_error *error)
{
    struct hello_answer *answer = &((struct hello *)request)->answer;
    const Gradfold__V1__HelloResult *result = response->hello;
    const char *path = result->unix_path;
    if (result->protocol != PROTOCOL_VERSION)
        return report(error, GF_CLIENT_PROTOCOL,
                      "the server uses protocol %u; this library supports %d", result->protocol,
                      PROTOCOL_VERSION);
    if (result->server_id == 0)
        return report(error, GF_CLIENT_PROTOCOL, "the greeting of the server has no server_id");
    *answer = (struct hello_answer){
        .protocol = result->protocol,
        .max_header_bytes = result->max_header_bytes,
        .max_body_bytes = result->max_body_bytes,
        .memory_left = result->memory_left,
        .started_us = result->started_us,
        .server_id = result->server_id,
        .shared = link->shared,
        .survives = survives(result),
        .heartbeat_ms = result->heartbeat_ms,
        .takes_goodbye = result->takes_goodbye,
        .takes_weights = result->takes_weights,
        .takes_shares = result->takes_shares,
        .takes_pieces = result->takes_pieces,
        .takes_optimizers = result->takes_optimizers,
        .lossless = result->lossless && ((struct hello *)request)->offers_lossless,
    };
    for (size_t i = 0; i < result->n_dead_ranks && i < GF_RANKS_MAX; i++)
        answer->dead_ranks[answer->n_dead_ranks++] = (uint16_t)result->dead_ranks[i];
    snprintf(answer->version, sizeof answer->version, "%s",
             result->server_version != NULL ? result->server_version : "");
    if (path != NULL && path[0] == '/' && strlen(path) < sizeof answer->unix_path)
        memcpy(answer->unix_path, path, strlen(path) + 1);
    if (result->refusal != NULL)
        snprintf(answer->refusal, sizeof answer->refusal, "%s", result->refusal);
    hello_copy(answer->ticket, result->ticket);
    hello_copy(answer->proof, result->proof);
    return GF_OK;
}

static const struct request_kind hello_kind = {
    .what = "connect",
    .failure = "cannot connect",
    .result = GRADFOLD__V1__RESPONSE__RESULT_HELLO,
    .measures_round_trip = true,
    .accept = hello_accept,
};

/* Within one machine, compression saves no time. */
static bool wants_lossless(const struct link *link)
{
    if (link->lossless == LINK_LOSSLESS_OFF || link->address.path[0] != '\0' || link->tcp.fd >= 0)
        return false;
    return link->lossless != LINK_LOSSLESS_REMOTE || !link_is_local(link);
}

static gf_code hello_make(struct link *link, uint32_t timeout_ms, bool offers_lossless,
                          struct request **request, gf_error *error)
{
    Gradfold__V1__Hello op = GRADFOLD__V1__HELLO__INIT;
    struct hello *made = calloc(1, sizeof *made);
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a request");
    SET(&op, protocol, PROTOCOL_VERSION);
    op.client = link->name;
    if (link->tcp.fd >= 0) /* the Unix socket may belong to another program */
        op.ticket = link->server.ticket;
    else if (!link->insecure)
        op.token = link->token;
    SET(&op, client_id, link->client_id);
    SET(&op, knows_optimizers, true);
    op.has_heartbeats = op.heartbeats = true;
    op.has_lossless = op.lossless = made->offers_lossless = offers_lossless;
    op.has_always_compress = op.always_compress = link->lossless == LINK_LOSSLESS_ALWAYS;
    char host[HOST_NAME_MAX + 1] = "";
    if (gethostname(host, sizeof host - 1) == 0)
        op.host = host;
    op.http_end = "\r\n\r\n"; /* so that an HTTP server at a wrong port answers at once */
    made->request.kind = &hello_kind;
    request_begin(link, &made->request, timeout_ms);
    gf_code code = request_pack(&made->request, REQUEST(hello, HELLO, &op), error);
    if (code == GF_OK)
        *request = &made->request;
    else
        request_free(&made->request);
    return code;
}

gf_code hello_new(struct link *link, uint32_t timeout_ms, struct request **request, gf_error *error)
{
    return hello_make(link, timeout_ms, false, request, error);
}

gf_code hello_new_greeting(struct link *link, gf_error *error)
{
    return hello_make(link, GF_NO_TIMEOUT, wants_lossless(link), &link->greeting, error);
}

const struct hello_answer *hello_answer(const struct request *request)
{
    return &((const struct hello *)request)->answer;
}
