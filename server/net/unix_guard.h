/* Protects the server from descriptors of clients. Before Linux 6.16, it cannot refuse them. */
#pragma once

#include "proto/transport.h"

/* Changes a copy of transport_unix_server, so that no descriptor can make it wait. Reading then
 * returns -EPROTO if the client has sent one. Installs a handler for SIGURG. Only the calling
 * thread may use the transport. */
void unix_guard(struct transport *transport);
