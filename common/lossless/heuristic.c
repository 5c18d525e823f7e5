#include "lossless/heuristic.h"

#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <time.h>

#include "proto/transport.h"

enum {
    /* Compression begins only after this many measurements of a low rate. */
    LOW_RATES_MIN = 2,
    RATE_BYTES = 32 << 10,         /* acknowledged between two rates */
    BURST_BYTES = 256 << 10,       /* acknowledged before a high rate of a slow link */
    FAST_RATE = 200 * 1000 * 1000, /* bytes a second; a faster link is never worth it */
    TUNNEL_RATE = 12500 * 1000,    /* bytes a second that a tunnel is assumed to carry */
    /* Bytes between two trials of compression while the data compresses badly. */
    TRY_BYTES = 1 << 20,
    SAMPLE_BYTES = 32 << 10, /* encoded before the sums count */
    COST_FACTOR = 3,         /* encoding, decoding, and a margin for other work */
    OUTLIER_FACTOR = 3,
    LONG_ROUND_TRIP_US = 2000,
    /* TCP's slow-start threshold until congestion control has found a limit. */
    NO_THRESHOLD = INT32_MAX,
    CORES_NS = 200 * 1000 * 1000, /* time between two readings of the cores' times */
    ALLOWANCE_NS = 100 * 1000 * 1000
};

/* The weight that earlier sections keep in the sums. */
static const double kept_at_section = 0.9;
static const double kept_at_trial = 0.1;

static const double saved_share_min = 1.0 / 32; /* limits what a trial takes from the allowance */

/* With idle cores, a thread may encode for this share of its time. It also decodes and encrypts. */
static const double encoding_share_max = 1.0 / 3;

/* Compression itself takes idle cores away, so it needs more to begin than to continue. */
static const double idle_cores_to_begin = 1.5;
static const double idle_cores_to_go_on = 0.5;

/* Upper limit of the delay per running time, as with four threads on one core. */
static const double delay_share_max = 3;

static uint64_t read_clock_ns(clockid_t clock)
{
    struct timespec now;
    clock_gettime(clock, &now);
    return (uint64_t)now.tv_sec * 1000000000 + (uint64_t)now.tv_nsec;
}

uint64_t heuristic_thread_ns(void)
{
    return read_clock_ns(CLOCK_THREAD_CPUTIME_ID);
}

struct heuristic heuristic_of(int fd)
{
    struct sockaddr_storage peer;
    const bool is_tunnel =
        getpeername(fd, (struct sockaddr *)&peer, &(socklen_t){sizeof peer}) == 0 &&
        address_is_loopback((const struct sockaddr *)&peer);
    return (struct heuristic){.is_tunnel = is_tunnel};
}

static size_t known_rates(const struct heuristic *g)
{
    return g->n_rates < HEURISTIC_RATES ? (size_t)g->n_rates : HEURISTIC_RATES;
}

static size_t rates_below(const struct heuristic *g, double rate)
{
    size_t below = 0;
    for (size_t i = 0; i < known_rates(g); i++)
        below += (double)g->rates[i] < rate;
    return below;
}

static bool is_slower_than(const struct heuristic *g, double rate)
{
    const size_t below = rates_below(g, rate);
    return below >= LOW_RATES_MIN && 3 * below >= known_rates(g);
}

/* A full link has a queue, which makes the round trip longer. Without a queue, a rate can be low
 * because the program had nothing to send, because a window was too small for the round trip, or
 * because congestion control is still in its slow start. With a short round trip, a full window
 * has a different cause: a proxy in front of a slow link. */
static bool has_spare_capacity(const struct heuristic *g, const struct tcp_info *info)
{
    if (info->tcpi_min_rtt < LONG_ROUND_TRIP_US ||
        info->tcpi_rtt > (uint64_t)info->tcpi_min_rtt * 3 / 2)
        return false;
    const uint64_t window_us = info->tcpi_rwnd_limited + info->tcpi_sndbuf_limited - g->window_us;
    return info->tcpi_delivery_rate_app_limited || info->tcpi_snd_ssthresh >= NO_THRESHOLD ||
           2 * window_us > info->tcpi_busy_time - g->busy_us;
}

/* A traffic shaper lets a burst pass after each pause, and the kernel repeats that rate until the
 * link is busy again. So a slow link needs more bytes to show a high rate than a low one. */
static void measure_link(struct heuristic *g, int fd)
{
    struct tcp_info info = {0};
    if (getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &(socklen_t){sizeof info}) != 0 ||
        info.tcpi_delivery_rate == 0)
        return;
    uint64_t rate = info.tcpi_delivery_rate;
    if (g->is_tunnel)
        rate = TUNNEL_RATE;
    else if (rate < FAST_RATE && has_spare_capacity(g, &info))
        rate = FAST_RATE; /* is not slow, and not surely fast */
    const bool surprises = rate >= FAST_RATE && is_slower_than(g, FAST_RATE);
    if (info.tcpi_bytes_acked < g->acknowledged + (surprises ? BURST_BYTES : RATE_BYTES))
        return;
    g->acknowledged = info.tcpi_bytes_acked;
    g->busy_us = info.tcpi_busy_time;
    g->window_us = info.tcpi_rwnd_limited + info.tcpi_sndbuf_limited;
    g->rates[g->n_rates++ % HEURISTIC_RATES] = rate;
}

static double increase(uint64_t before, uint64_t after)
{
    return before > 0 && after > before ? (double)(after - before) : 0;
}

static void measure_cores(struct allowance *a, uint64_t now_ns)
{
    if (a->read_ns > 0 && now_ns < a->read_ns + CORES_NS)
        return;
    const struct core_times times = cores_read_times();
    const double idle_cores =
        increase(a->times.idle_ns, times.idle_ns) / (double)(now_ns - a->read_ns + 1);
    const double delay_share = increase(a->times.delayed_ns, times.delayed_ns) /
                               (increase(a->times.running_ns, times.running_ns) + 1);
    a->has_idle_cores =
        idle_cores >= (a->has_idle_cores ? idle_cores_to_go_on : idle_cores_to_begin);
    a->delay_share = delay_share < delay_share_max ? delay_share : delay_share_max;
    a->times = times;
    a->read_ns = now_ns;
}

/* The share of a busy link's time for which the encoder may run, if it saves a share of bytes. */
static double encoding_share(const struct allowance *a, double saved_share)
{
    if (!a->has_idle_cores)
        return saved_share / COST_FACTOR;
    return saved_share < encoding_share_max ? saved_share : encoding_share_max;
}

static bool is_surely_fast(const struct heuristic *g)
{
    return g->n_rates >= HEURISTIC_RATES &&
           g->rates[(g->n_rates - 1) % HEURISTIC_RATES] > FAST_RATE &&
           rates_below(g, FAST_RATE) <= LOW_RATES_MIN;
}

static bool is_trial_due(const struct heuristic *g)
{
    return g->acknowledged >= g->tried_at + TRY_BYTES;
}

enum heuristic_advice heuristic_advise(struct heuristic *g, struct allowance *allowance, int fd)
{
    measure_link(g, fd);
    if (is_surely_fast(g))
        return HEURISTIC_FAST_LINK;
    if (!is_slower_than(g, FAST_RATE))
        return HEURISTIC_RAW;
    const uint64_t now_ns = read_clock_ns(CLOCK_MONOTONIC);
    measure_cores(allowance, now_ns);
    if (allowance->repaid_ns > now_ns + ALLOWANCE_NS)
        return HEURISTIC_RAW;
    if (g->plain_bytes < SAMPLE_BYTES || is_trial_due(g))
        return HEURISTIC_ENCODE;
    const double share = encoding_share(allowance, g->saved_bytes / g->plain_bytes);
    const double break_even_rate = 1e9 * share * g->plain_bytes / g->encoder_ns;
    return is_slower_than(g, break_even_rate) ? HEURISTIC_ENCODE : HEURISTIC_RAW;
}

void heuristic_note(struct heuristic *g, struct allowance *allowance, size_t plain_bytes,
                    size_t encoded_bytes, uint64_t began_ns)
{
    double used_ns = (double)(heuristic_thread_ns() - began_ns);
    const uint64_t now_ns = read_clock_ns(CLOCK_MONOTONIC);
    const double kept = is_trial_due(g) ? kept_at_trial : kept_at_section;
    g->tried_at = g->acknowledged;
    if (!g->is_warm) {
        g->is_warm = true;
        return;
    }

    /* The thread's time includes interrupts, and pauses of a virtual machine. */
    const double usual_ns = g->encoder_ns * (double)plain_bytes / (g->plain_bytes + 1);
    if (usual_ns > 0 && used_ns > OUTLIER_FACTOR * usual_ns)
        used_ns = OUTLIER_FACTOR * usual_ns;
    g->plain_bytes = g->plain_bytes * kept + (double)plain_bytes;
    g->saved_bytes = g->saved_bytes * kept + (double)plain_bytes - (double)encoded_bytes;
    g->encoder_ns = g->encoder_ns * kept + used_ns;

    /* A busy link saves this share of its time. */
    double share = g->saved_bytes / g->plain_bytes;
    if (share < saved_share_min)
        share = saved_share_min;
    if (allowance->repaid_ns < now_ns)
        allowance->repaid_ns = now_ns;
    if (!allowance->has_idle_cores)
        used_ns *= 1 + allowance->delay_share;
    allowance->repaid_ns += (uint64_t)(used_ns / encoding_share(allowance, share));
}
