/* Bounds on everything that a peer can make the server hold, and the defaults and ranges of
 * gradfoldd's options. Lengths are checked against the bounds before memory is allocated. */
#pragma once

#include <stdint.h>

/* -- Options of gradfoldd -- */

#define MEMORY_BYTES_MIN         (UINT64_C(16) << 20)
#define MEMORY_BYTES_MAX         (UINT64_C(1) << 50)
#define DEFAULT_MAX_BODY_BYTES   (UINT64_C(2) << 30)
#define IDLE_MS_MIN              UINT64_C(100)
#define IDLE_MS_MAX              (UINT64_C(24) * 60 * 60 * 1000)
#define DEFAULT_IDLE_MS          UINT64_C(60000)
#define DEFAULT_MIN_RATE         (UINT64_C(16) << 10)
#define JOB_TIMEOUT_MS_MAX       (UINT64_C(365) * 24 * 60 * 60 * 1000)
#define DEFAULT_JOB_TIMEOUT_MS   (UINT64_C(15) * 60 * 1000)
#define DEFAULT_LOGGED_BYTES_MIN (UINT64_C(4) << 20)  /* fewer pushes are not worth a snapshot */
#define DEFAULT_SHARE_BYTES_MIN  (UINT64_C(64) << 10) /* smaller results are sent, not shared */
enum {
    DEFAULT_MAX_CONNECTIONS = 10000,
    MAX_CONNECTIONS_MAX = 1000000,
    THREADS_MAX = 1024,
    IO_THREADS_MAX = 64,
    DEFAULT_IO_THREADS_MAX = 4, /* the default is one I/O thread for each CPU, up to this number */
};

/* -- Frames -- */

#define LIMIT_HEADER_BYTES          (UINT32_C(4) << 20)
#define LIMIT_RESPONSE_HEADER_BYTES (UINT32_C(16) << 20)
#define LIMIT_HEADER_ARENA_BYTES    (UINT64_C(96) << 20) /* memory for one unpacked header */
/* Memory for one unpacked header of a client that is not authenticated. */
#define LIMIT_HELLO_ARENA_BYTES (UINT64_C(256) << 10)
/* An authenticated client gets this many more bytes per byte of its header. */
#define LIMIT_ARENA_FACTOR 128

/* -- Jobs -- */

enum {
    LIMIT_JOBS = 4096,
    LIMIT_PARTS = 1024, /* most parts that a job can have */
    LIMIT_NAME = 255,   /* bytes in the name of a job, a part or a node */
    LIMIT_NODES = 1 << 16,
    LIMIT_DIMENSIONS = 64,
    LIMIT_WORLD_SIZE = 1 << 16,
    LIMIT_RETAIN_ROUNDS = 128,
    /* Most closing rounds of a part; further pushes must be repeated later. */
    LIMIT_CLOSING_ROUNDS = 256,
    LIMIT_RETAINED_WORKERS = 32 * LIMIT_WORLD_SIZE, /* upper limit of retain_rounds × world_size */
    LIMIT_DISPLACED_PUSHES = 1024,                  /* of a part: see core/rounds/last_pushes.h */
    LIMIT_PIECE_BYTES = 4 << 20,   /* of one pull of an export, for the same reason as below */
    STALLED_EXPORT_MS = 10 * 1000, /* see core/requests/exports.h */
    LIMIT_INITIAL_BYTES = 4 << 20, /* of one push, which is copied with the core's mutex held */
    LIMIT_PULLED_IDS = 500 * 1000, /* of one pull, whose header has them */
    LIMIT_ID_TABLES = 4096,        /* of a part: tables with raw ids */
    LIMIT_ROW_BYTES = 1 << 28,     /* of such a table */
    TRACED_WORKERS = 256,          /* a round keeps details of at most this many workers */
};
/* Nodes and their dimensions, in all waiting pulls of a job. To answer them takes a second. */
#define LIMIT_WAITING_NUMBERS (UINT64_C(1) << 25)
enum {
    STEP_NUMBERS = 1 << 18, /* nodes and dimensions after which a step answers no more pulls */
    NUMBERS_PER_PULL = 64   /* fixed cost of one answer, in the unit of STEP_NUMBERS */
};

#define ENDED_JOB_MS (UINT64_C(7) * 24 * 60 * 60 * 1000) /* a job that has ended stays this long */
/* Larger values of wait_ms and grace_ms are reduced to this limit. */
#define LIMIT_TIME_MS (UINT64_C(24) * 60 * 60 * 1000)

/* -- Shared memory: Linux allows a process 65,530 mappings -- */

enum {
    LIMIT_ALL_BUFFERS = 16384,  /* most shared buffers of all connections together */
    LIMIT_SEGMENTS = 8192,      /* most shared segments; further sums are sent, not shared */
    DESCRIPTORS_PER_SEGMENT = 8 /* segments get an eighth of the descriptors of the process */
};

/* -- Pools -- */

/* A free block goes back to the system after this time at least, and twice this time at most. */
#define POOL_AGE_MS UINT64_C(30000)

/* -- One push -- */

enum {
    LIMIT_SCALARS = 8,
    LIMIT_SCALAR_NAME = 63,
    LIMIT_HOST = 63 /* bytes in the name of a client's host; a longer one is cut */
};

/* A round with less staging is folded early only if memory is short. */
#define DEFAULT_BACKLOG_BYTES_MIN (UINT64_C(1) << 20)

/* Smaller bodies are sent again from the beginning after a lost connection. */
#define DEFAULT_CONTINUE_BYTES_MIN (UINT64_C(1) << 20)
enum {
    INTERRUPTED_MS = 60000 /* an incomplete body is kept this long after its connection was lost */
};

/* -- One round -- */

#define LIMIT_PUSHES_PER_ROUND       (UINT32_C(1) << 22) /* most pushes that one round accepts */
#define LIMIT_CONTRIBUTIONS_PER_NODE UINT32_MAX
enum {
    /* A push that could be folded in place waits for the others: so long if it names no time, */
    IN_PLACE_WAIT_MS = 100,
    LIMIT_HOLD_MS = 6000 /* and never longer than this */
};

enum {
    DISPUTE_MS = 5000 /* a conflict waits this long for the client of the first push to answer */
};

/* The system does not tell how long a client that has left reads a view. So the sums count
 * against the limit of all views until no view was lost for this time. */
#define LOST_VIEW_MS UINT64_C(60000)

/* -- Elastic jobs -- */

enum {
    LIMIT_WORKERS = 1024,
    LIMIT_HELD_ASSIGNMENTS = 2, /* a worker sends one assignment while it computes the next */
    LIMIT_CHUNKS = 1024,
    LIMIT_SERVERS = 64, /* in a placement, or in a claim */
    LIMIT_MEMBERS = 64, /* in each list of a health check and of its answer */
    LIMIT_MEMBER_ADDRESS = 127,
    LIMIT_TOMBSTONES = 2048, /* tombstones of all job names together */
    /* A token whose names have so many tombstones evicts one, which leaves room for other tokens. */
    LIMIT_TOKEN_TOMBSTONES = 1024,
    LIMIT_NAMED_RUNS = 8,       /* tombstones of one job name, and in one message */
    LIMIT_ABANDONED_STEPS = 3,  /* a worker can delete a job that has done no more steps */
    LIMIT_WITNESS_BYTES = 2048, /* of a checkpoint's witness, with its final 0 */
    LIMIT_BLOBS = 1 << 17,      /* blobs of one checkpoint; their list fits a header */
    LIMIT_SETTINGS = 1 << 20
};

/* -- Unauthenticated clients: see net/handshake.c -- */

/* Most unauthenticated clients that are unresponsive after the server's TLS answer. */
#define LIMIT_ANSWERED 1024

/* -- The key-value store of a part -- */

enum {
    LIMIT_KEY = 1024, /* bytes in a key */
    LIMIT_VALUE_BYTES = 1024,
    LIMIT_ALL_KEYS_BYTES = 12 << 20, /* all keys and values of a part; they fit into one reply */
    KEY_OWN_BYTES = 128              /* what a key needs besides its bytes and those of its value */
};

/* -- One connection -- */

#define LIMIT_OUTGOING_BYTES (UINT64_C(64) << 10) /* unsent replies; above it no request is read */
enum {
    LIMIT_WAITING_PULLS = LIMIT_NODES,  /* so that each node of a job can have its own pull */
    LIMIT_FETCHED_BLOBS = 4,            /* blobs from the store that are being read or sent */
    LIMIT_WAITING_PULL_NODES = 1 << 20, /* most nodes in all waiting pulls together */
    /* A connection is a worker of at most this many jobs, the last ones that it used. */
    LIMIT_USED_JOBS = 8,
    LIMIT_BUFFERS = 256,
    LIMIT_VIEWS = 64,
};

_Static_assert(LIMIT_HEADER_BYTES < LIMIT_RESPONSE_HEADER_BYTES,
               "the description of every job that can be created fits a reply");
_Static_assert(UINT64_C(3) * (LIMIT_RETAINED_WORKERS + LIMIT_WORLD_SIZE) <
                   LIMIT_RESPONSE_HEADER_BYTES - LIMIT_HEADER_BYTES,
               "the final workers of all retained rounds fit a reply, at 3 bytes a worker");
