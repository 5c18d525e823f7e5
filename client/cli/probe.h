/* Finds out in the background whether a server answers again, so that nobody waits for it. */
#pragma once

#include "http_client.h"

struct probe;

/* Asks the server once, on a connection and a thread of its own. nullptr: that cannot be done. */
struct probe *probe_start(const struct http_client *server, long timeout_ms);

bool probe_is_done(const struct probe *probe);

/* Waits for the probe's end, and frees it. Returns true if the server has answered. */
bool probe_finish(struct probe *probe);
