/* Handles one answer: finds its request, and decides what happens to the request and the
 * connection. */
#pragma once

#include "link/link.h"

/* Handles the complete header in link->reader, and sets the destination of the body. */
void reply_receive(struct link *link);

/* Handles an invalid answer: its request fails, and the connection breaks. If request is NULL, all
 * requests fail of which a part was sent. If it is the greeting, all requests fail. */
void reply_break(struct link *link, struct request *request, const gf_error *reason);

/* Like reply_break(), for bytes that are no answer of gradfoldd. If they answer the greeting, and
 * the server has answered at this address before, the requests wait for the next connection. */
void reply_unreadable(struct link *link, const gf_error *reason);
