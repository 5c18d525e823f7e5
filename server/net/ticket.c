/* A ticket lets a client on this host change from TCP to the server's Unix socket.
 *
 * 1. Over TCP, the answer to Hello names the Unix socket, a ticket and a proof. The last two are
 *    random texts.
 * 2. The client connects to the Unix socket. Its Hello contains the ticket.
 * 3. The server recognises the ticket, and answers with the proof.
 *
 * What can go wrong:
 *   2  another program listens there: it has no proof, so the client stays on TCP
 *   3  the ticket is unknown, or was used before: the answer has no proof */
#include <openssl/crypto.h>
#include <stdio.h>
#include <string.h>
#include <sys/random.h>

#include "net/connection.h"
#include "net/handshake.h"

static bool ticket_draw(char text[static TICKET_CHARS + 1])
{
    uint64_t random[2];
    if (getrandom(random, sizeof random, 0) != sizeof random)
        return false;
    snprintf(text, TICKET_CHARS + 1, "%016llx%016llx", (unsigned long long)random[0],
             (unsigned long long)random[1]);
    return true;
}

/* Sets the proof. A ticket is valid once. The comparison takes the same time for all wrong tickets,
 * so that nobody can find out the first digits. */
static bool ticket_use(const struct net_config *config, const char *text, char *proof)
{
    list_each (link, config->tickets) {
        struct ticket *t = list_entry(link, struct ticket, link);
        if (strlen(text) != TICKET_CHARS || CRYPTO_memcmp(t->ticket, text, TICKET_CHARS) != 0)
            continue;
        memcpy(proof, t->proof, sizeof t->proof);
        list_remove(link);
        return true;
    }
    return false;
}

void ticket_answer(struct connection *c, const Gradfold__V1__Hello *hello,
                   Gradfold__V1__HelloResult *result, char proof[static TICKET_CHARS + 1])
{
    const struct net_config *config = &c->net->config;
    struct ticket *t = &c->ticket;
    if (c->sharing) {
        if (hello->ticket && ticket_use(config, hello->ticket, proof))
            result->proof = proof;
    } else if (config->unix_path && !config->handshakes->local_needs_token &&
               ticket_draw(t->ticket) && ticket_draw(t->proof)) {
        if (list_empty(&t->link))
            list_append(config->tickets, &t->link);
        result->ticket = t->ticket;
        result->proof = memcpy(proof, t->proof, sizeof t->proof);
    }
}
