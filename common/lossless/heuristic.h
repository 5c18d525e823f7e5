/* Decides for one direction of a connection whether compression saves time.
 *
 *   1. The rate of the link is the lower third of the kernel's last delivery rates. Single rates
 *      are far too high after a pause, and far too low while the receiver does not run. A
 *      rate that the program or a window has limited tells nothing about a link without a queue.
 *   2. The gain and the processor time of compression are measured on the real data.
 *   3. Data is compressed if the link would need much longer for the saved bytes than the encoder
 *      needs. With idle cores, it is enough that the thread keeps up with the link. If the link
 *      is slow but the data is unsuitable, a section is tried now and then.
 *   4. Many connections can share one fast link, and then each has a low rate. So all connections
 *      of a thread have one allowance of processor time. Several threads can share the link, too.
 *      So on busy cores, the allowance shrinks as the thread waits longer for a core.
 *   5. A peer on the loopback interface is the near end of a tunnel, such as `ssh -L`. Its buffers
 *      hide the rate of the link, so the link counts as slow. The allowance limits the cost if the
 *      link is fast. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "lossless/cores.h"

enum {
    HEURISTIC_RATES = 12
};

struct heuristic {
    bool is_tunnel;                  /* the peer is on the loopback interface */
    uint64_t rates[HEURISTIC_RATES]; /* bytes a second; a ring */
    uint64_t n_rates;                /* rates since the connection began */
    uint64_t acknowledged;           /* bytes that the peer had acknowledged at the last rate */
    uint64_t busy_us;                /* the kernel's time of sending, at the last rate */
    uint64_t window_us;              /* the part of `busy_us` in which a window was the limit */
    uint64_t tried_at;               /* `acknowledged` when the last section was encoded */
    bool is_warm;                    /* a section was encoded; the first one pays for page faults */
    /* This field and the next two are sums in which old sections decay. */
    double plain_bytes;
    double saved_bytes;
    double encoder_ns;
};

/* The processor time that the connections of a thread have used. All zero: a new one. */
struct allowance {
    uint64_t repaid_ns; /* when the encoder's CPU time so far is back within its allowance */
    uint64_t read_ns;   /* the time at which `times` were read */
    struct core_times times;
    bool has_idle_cores; /* cores were idle between the last two readings */
    double delay_share;  /* the thread's wait for a core, as a share of its running time */
};

enum heuristic_advice {
    HEURISTIC_ENCODE,
    HEURISTIC_RAW,      /* ask again soon */
    HEURISTIC_FAST_LINK /* send raw, and ask again after some megabytes */
};

/* fd: a connected TCP socket. */
struct heuristic heuristic_of(int fd);

/* fd: the socket that heuristic_of() has got. */
enum heuristic_advice heuristic_advise(struct heuristic *heuristic, struct allowance *allowance,
                                       int fd);

/* The processor time of the calling thread. */
uint64_t heuristic_thread_ns(void);

/* Notes that a section was encoded. began_ns: heuristic_thread_ns() before that. */
void heuristic_note(struct heuristic *heuristic, struct allowance *allowance, size_t plain_bytes,
                    size_t encoded_bytes, uint64_t began_ns);
