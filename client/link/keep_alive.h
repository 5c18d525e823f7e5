/* Keeps TCP's congestion window open on an idle connection.
 *
 * Linux halves the window for each retransmission timeout in which a connection has sent nothing,
 * and that timeout is 200 ms plus a round trip. On a long path, the next transfer then spends many
 * round trips in slow start. Only root can switch that off (net.ipv4.tcp_slow_start_after_idle).
 *
 * So until `alive_until_ms`, a link sends the request KeepAlive after 150 ms of silence. The
 * answer does the same for the server's direction. These requests are no progress, and the link
 * never connects because of them.
 *
 * A connection sends none before it has carried a tensor. Until then it has no window to keep, and
 * one lost KeepAlive would end its first slow start. */
#pragma once

#include "link/link.h"

enum {
    LONG_PATH_MS = 5 /* a shorter round trip makes slow start cheap */
};

/* When the next KeepAlive is due, or NEVER. */
uint64_t keep_alive_due_ms(const struct link *link);

/* Queues a KeepAlive if one is due. */
void keep_alive_tick(struct link *link, uint64_t now_ms);

/* Makes the server count the pushes that were submitted so far. It holds a push only until another
 * request comes (Push.hold_ms), so this queues a KeepAlive if one may be held. */
void keep_alive_flush(struct link *link);
