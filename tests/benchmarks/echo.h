/* A libuv server that answers each request of a fixed size with a prepared reply. It shows how much
 * time sockets and the event loop need without gradfold. */
#pragma once

#include <stddef.h>

#include "frames.h"

/* Starts the server on the loopback interface and returns a connected socket. The server is a
 * process that ends with this one. */
int echo_connect(const struct frames *requests, const struct frames *replies);
