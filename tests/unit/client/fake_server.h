/* A small server over real sockets. One thread serves TCP, another one the Unix socket, if there is
 * one. Each serves one connection at a time. Tests can make the server break the protocol.
 *
 * The server has one job with one round. It counts a push of f32 tensors once for each key, and
 * answers a pull with the sums. Faults are set before a client connects, or between its calls;
 * counters are read at any time. */
#pragma once

#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>

#include "proto/frame.h"
#include "proto/header.h"

enum {
    FAKE_NODES = 4,
    FAKE_ELEMENTS = 2 << 20,
    FAKE_KEYS = 16384,
    FAKE_JOB_ID = 77
};

#define NO_FAULT UINT64_MAX

struct fake_faults {
    uint64_t cut_read;     /* hang up after so many bytes received; NO_FAULT: never */
    uint64_t cut_write;    /* hang up in the middle of what is sent, after so many bytes */
    uint64_t stall_read;   /* receive no more after so many bytes, until the client hangs up */
    uint64_t stall_write;  /* send no more after so many bytes, until the client hangs up */
    uint32_t heartbeat_ms; /* promised in greetings, and never sent; 0: none */
    unsigned connections;  /* the next so many connections have the five faults above */

    unsigned lose_replies;   /* apply so many pushes, but hang up instead of answering */
    unsigned unavailable;    /* answer so many requests UNAVAILABLE */
    unsigned refuse_early;   /* answer so many pushes NOT_FOUND before their body is read */
    bool stop_early;         /* refuse_early answers UNAVAILABLE instead of NOT_FOUND */
    bool mute;               /* do not answer pulls */
    unsigned mute_node;      /* do not answer pulls of this node; 0: answer all */
    unsigned wait_less;      /* answer so many pulls DEADLINE_EXCEEDED at once */
    bool backwards;          /* answer pushes in pairs, the second first */
    const uint8_t *nonsense; /* sent instead of the next answer, then cleared */
    size_t n_nonsense;
    int refuse_hello; /* the code of every greeting; 0: OK */
    bool has_no_id;   /* greetings have no server_id */
    uint64_t max_body_bytes;

    bool wrong_proof;    /* the Unix socket is that of another server */
    bool odd_ticket;     /* the ticket is a command for the program at the Unix socket */
    bool mute_unix;      /* the Unix socket does not answer greetings */
    unsigned refuse_add; /* answer so many AddBuffers RESOURCE_EXHAUSTED */
    bool no_segments;    /* answer pulls with a view with a body */
    enum fake_lie {      /* the mistake in the next segments */
        LIE_NONE,
        LIE_SMALLER, /* the segment is smaller than announced */
        LIE_UNSEALED,
        LIE_NO_MEMFD,
        LIE_NO_DESCRIPTOR,
        LIE_UNKNOWN,    /* the answer names a segment that never came */
        LIE_BEYOND,     /* a gradient ends behind the segment */
        LIE_FAR_BEYOND, /* offset + size overflows */
        LIE_MISALIGNED,
        LIE_NO_PLACE,    /* the answer has no column of offsets */
        LIE_ONLY_WEIGHT, /* a gradient has a weight, but no contributions */
        LIE_BODY,        /* the answer has a body too */
        LIE_NOT_ASKED,   /* a segment for an ordinary pull */
        LIE_MANY_VIEWS,  /* views of no request come first, and no EndView is read */
        LIE_DESCRIPTORS, /* descriptors come with answers that need none */
        LIE_END
    } lie;
};

struct fake_counters {
    unsigned connections;
    unsigned applied;
    unsigned duplicates;
    unsigned continued; /* pushes whose first bytes came on an earlier connection */
    unsigned pulls;
    unsigned requests;
    bool final;
    bool checksum_right; /* of the last push */
    uint32_t last_sequence;
    bool in_order; /* sequences never fell */

    unsigned unix_connections;
    unsigned early_tokens; /* sent before the owner of the Unix socket was known */
    unsigned placed;       /* pushes applied whose tensors were read from buffers */
    unsigned added;
    unsigned dropped;
    unsigned segments;   /* whose descriptors were sent */
    unsigned shown;      /* views */
    unsigned ended;      /* views that were ended by EndView */
    unsigned wrong_ends; /* EndViews that name no view */
};

struct fake_server {
    char address[32];
    uint16_t port;
    char folder[64]; /* "": the server shares no memory */
    char path[96];   /* of its Unix socket, in the folder */
    char unix_address[104];

    pthread_mutex_t lock; /* faults, counters, keys, sums */
    struct fake_faults faults;
    struct fake_counters counters;
    uint64_t keys[FAKE_KEYS];
    unsigned n_keys;
    float *sums[FAKE_NODES];       /* of FAKE_ELEMENTS each */
    uint64_t elements[FAKE_NODES]; /* length of the last tensor that was pushed to each node */
    uint8_t *fragment;             /* the body of the last interrupted push; NULL: none */
    uint64_t fragment_bytes;       /* bytes of `fragment` that were received */

    /* used by fake_server.c only */
    int listener;
    int stop[2]; /* a pipe: closed to end the thread */
    pthread_t thread;
    int unix_listener;
    pthread_t unix_thread;
};

struct fake_server *fake_start(void);

/* Closes the port. fake_restart() opens the same port again. */
void fake_pause(struct fake_server *server);
void fake_restart(struct fake_server *server);

/* Also listens on a Unix socket, and names that in greetings. */
void fake_share(struct fake_server *server);

/* Sets all sums to zero. */
void fake_clear_sums(struct fake_server *server);

void fake_stop(struct fake_server *server);

struct fake_counters fake_counters(struct fake_server *server);
void fake_set(struct fake_server *server, const struct fake_faults *faults);

/* Returns a set of faults in which none happens. */
struct fake_faults fake_no_faults(void);
