/* Bounds on everything that a peer can make the server hold, and the defaults and ranges of
 * gradfoldd's options. Lengths are checked against the bounds before memory is allocated. */
#pragma once

#include <stdint.h>

/* -- Options of gradfoldd -- */

#define MEMORY_BYTES_MIN        (UINT64_C(16) << 20)
#define MEMORY_BYTES_MAX        (UINT64_C(1) << 50)
#define DEFAULT_MAX_BODY_BYTES  (UINT64_C(2) << 30)
#define IDLE_MS_MIN             UINT64_C(100)
#define IDLE_MS_MAX             (UINT64_C(24) * 60 * 60 * 1000)
#define DEFAULT_IDLE_MS         UINT64_C(60000)
#define DEFAULT_MIN_RATE        (UINT64_C(16) << 10)
#define DEFAULT_JOB_BYTES       (UINT64_C(256) << 20)
#define DEFAULT_SHARE_BYTES_MIN (UINT64_C(64) << 10) /* smaller results are sent, not shared */
/* Beyond --memory, a token can use a quarter of the machine and TOKEN_ROOM_BYTES: for buffers of
 * connections, the log of the state, unpacked headers and partly used pages of the heap. */
#define TOKEN_ROOM_BYTES        (UINT64_C(1) << 30)
#define TOKEN_MACHINE_BYTES_MIN (UINT64_C(1536) << 20) /* smaller machines get a warning */
enum {
    DEFAULT_CONNECTIONS_MIN = 2000,
    DEFAULT_CONNECTIONS_MAX = 10000,
    CONNECTION_OWN_BYTES = 32 << 10,  /* what an idle connection with TLS needs */
    CONNECTION_ALL_BYTES = 256 << 10, /* what a client can make a connection need */
    MAX_CONNECTIONS_MAX = 1000000,
    THREADS_MAX = 1024,
    IO_THREADS_MAX = 64,
    DEFAULT_IO_THREADS_MAX = 4, /* one for each CPU, but no more than this */
};

/* -- Frames -- */

#define LIMIT_HEADER_BYTES          (UINT32_C(4) << 20)
#define LIMIT_RESPONSE_HEADER_BYTES (UINT32_C(16) << 20)
#define LIMIT_HEADER_ARENA_BYTES    (UINT64_C(96) << 20)  /* memory for one unpacked header */
#define LIMIT_HELLO_ARENA_BYTES     (UINT64_C(256) << 10) /* for the header of an unknown client */
#define LIMIT_ARENA_FACTOR          128 /* more for a known client, per byte of its header */

/* -- Jobs -- */

/* An eighth of the memory for tensors is only for staging, and an eighth of the staging for jobs
 * that have nothing there yet. An eighth of the memory for everything but tensors is for parts that
 * exist already. So no job can stop the others. */
#define KEPT_FOR_OTHERS(bytes) ((bytes) / 8)

/* What the jobs of one token may have of the bytes that other jobs leave: see core/shares.h. */
#define SHARE_OF(bytes)        ((bytes) / 3 * 2)
#define TENSOR_SHARE_OF(bytes) ((bytes) / 4 * 3) /* for sums and pushes together */

/* A job that no peer has used for this time no longer keeps what it has needed: see shares.h. */
#define IDLE_JOB_MS (UINT64_C(15) * 60 * 1000)

/* Limits for clients with a share, so that no step takes long. A push
 * counts as TERMS_PER_PUSH tensors more than it has. */
enum {
    LIMIT_ALL_PARTS = 1 << 12,      /* of all jobs; tokens share them */
    LIMIT_CLOSING_ROUNDS = 5 << 12, /* tokens share them; two of each part come on top */
    LIMIT_CLOSING_OF_PART = 256,    /* closing rounds of one part: requests walk over them */
    LIMIT_SHARED_NODES = 1 << 14,   /* nodes of a new part, and tensors of a push to such a part */
    LIMIT_SHARED_WORKERS = 1 << 18, /* retain_rounds × world_size: a description lists them all */
    LIMIT_SHARED_KEYS = 1 << 19,    /* pushes of a round; then it takes only final ones */
    LIMIT_STAGED_TERMS = 1 << 19,   /* tensors of a job in the staging; more are folded early */
    TERMS_PER_PUSH = 12,
    CHECKED_PARTS_PER_MS = 1024, /* a check of so many parts delays the next check by 1 ms */
    SUMMED_JOBS_PER_MS = 256,    /* see record_closing() */
    CHECKS_PER_WAITER = 4,       /* a waiting part or round counts as so many checked parts */
    OVER_SHARE_MS = 20           /* the longest delay of that check: see staging.c */
};

/* The small pushes of a token may have a 16th of the memory for tensors, within these bounds. */
#define SMALL_TENSORS_MIN (UINT64_C(32) << 20)
#define SMALL_TENSORS_MAX (UINT64_C(128) << 20)

/* A block of malloc() counts as a page, or as less in a memory of more than SPARSE_HEAP_MEMORY. */
#define HEAP_PAGE_BYTES    UINT64_C(4096)
#define SPARSE_HEAP_MEMORY (16 * SMALL_TENSORS_MAX)

/* What tokens share for the records that a restart needs. */
#define LIMIT_LOG_BYTES (UINT64_C(256) << 20)

enum {
    LIMIT_JOBS = 4096,
    LIMIT_PARTS = 1024, /* of a job */
    LIMIT_NAME = 255,   /* bytes in the name of a job, a part or a node */
    LIMIT_NODES = 1 << 16,
    LIMIT_DIMENSIONS = 64,
    LIMIT_ALL_DIMENSIONS = 4 * LIMIT_NODES, /* of all shapes in a part, a push or a pull */
    LIMIT_WORLD_SIZE = 1 << 16,
    LIMIT_RETAIN_ROUNDS = 128,
    LIMIT_RETAINED_WORKERS = 32 * LIMIT_WORLD_SIZE, /* retain_rounds × world_size */
    TRACED_WORKERS = 256, /* a round has details only of the first workers */
};
/* Nodes and their dimensions, in all waiting pulls of a job. To answer them takes a second. */
#define LIMIT_WAITING_NUMBERS (UINT64_C(1) << 25)
enum {
    STEP_NUMBERS = 1 << 18,    /* nodes and dimensions after which a step answers no more pulls */
    NUMBERS_PER_PULL = 128,    /* fixed cost of one answer or check, in the unit of STEP_NUMBERS */
    NUMBERS_PER_READER = 1024, /* cost of a check of a reader's pull, which each fold repeats */
    STEP_TIMEOUTS = 256,       /* pulls that time out in one step; the others follow */
    STEP_NODES = 1 << 12,      /* nodes of the rounds that a step closes; other rounds follow */
    LONGER_GRACE_MS = 1000,    /* for a round whose token has no room for the next round */
    GRACE_OWNERS = 1021,       /* entries of the hash table of owners in end_graces(); a prime */
    NODES_PER_ROUND = 64       /* fixed cost of one round, in the unit of STEP_NODES */
};
enum {
    STEP_FREES = 1 << 11,        /* pushes that a step frees; the next steps free the others */
    FREES_PER_ROUND = 4,         /* fixed cost of a round or part, in the unit of STEP_FREES */
    BYTES_PER_FREE = 16 << 10,   /* lists of this size cost as much as one push */
    STEP_OLD_JOBS = 8,           /* jobs that a step deletes because of ENDED_JOB_MS */
    STEP_CHECKED_JOBS = 1 << 15, /* jobs that checks of shares see before a token's pushes pause */
    FOLD_NEW_ELEMENTS = 1 << 19  /* elements of the new accumulators of one early fold */
};

#define ENDED_JOB_MS (UINT64_C(7) * 24 * 60 * 60 * 1000) /* a job that has ended stays this long */
#define LIMIT_TIME_MS \
    (UINT64_C(24) * 60 * 60 * 1000) /* longer wait_ms and grace_ms are cut to it */

/* -- Shared memory: Linux allows a process 65,530 mappings -- */

enum {
    LIMIT_ALL_BUFFERS = 16384,   /* of all connections together */
    LIMIT_MAPPED_BLOCKS = 16384, /* blocks below memory / this number share one mapping */
    LIMIT_SEGMENTS = 8192,       /* further sums are sent, not shared */
    LIMIT_ANSWERED = 1024,       /* strangers that are silent since an answer of TLS */
    DESCRIPTORS_PER_SEGMENT = 8  /* segments get an eighth of the descriptors of the process */
};

/* -- Pools -- */

/* A free block goes back to the system after this time at least, and twice this time at most. */
#define POOL_AGE_MS UINT64_C(30000)

/* -- One push -- */

enum {
    LIMIT_SCALARS = 8,
    LIMIT_SCALAR_NAME = 31,
    LIMIT_HOST = 63 /* bytes in the name of a client's host; a longer one is cut */
};

/* Smaller bodies are sent again from the beginning after a lost connection. */
#define DEFAULT_CONTINUE_BYTES_MIN (UINT64_C(1) << 20)
enum {
    INTERRUPTED_MS = 60000 /* an incomplete body is kept this long after its connection was lost */
};

/* -- One round -- */

#define LIMIT_KEYS_PER_ROUND         (UINT32_C(1) << 22) /* accepted pushes */
#define LIMIT_CONTRIBUTIONS_PER_NODE UINT32_MAX
enum {
    LATE_WORKER_MS = 60000, /* a push that finds no staging waits this long for late workers */
    LATE_IN_PLACE = 5,      /* times LATE_WORKER_MS: the wait of a push in shared memory */
    IN_PLACE_WAIT_MS = 100 /* a push that could be folded in place waits this long for the others */
};

/* The system does not tell how long a client that has left reads a view. So the memory counts as
 * lent until no view was lost for this time. Then honest clients have read it, and others could
 * take only a quarter of the memory for tensors meanwhile. */
#define LOST_VIEW_MS UINT64_C(60000)

/* -- Sockets: see net/throttle.c -- */

#define HELD_BYTES_MIN      (UINT64_C(64) << 20) /* the limit for buffers, with a small --memory */
#define REFUSED_BYTES_PER_S (UINT64_C(8) << 20)  /* of the refused bodies of one token */
#define FREE_REFUSALS       256 /* refused pushes in a row that a late worker can have */

/* -- One connection -- */

#define LIMIT_OUTGOING_BYTES (UINT64_C(64) << 10) /* unsent replies; above it no request is read */
enum {
    LIMIT_WAITING_PULLS = 1024,
    LIMIT_WAITING_PULL_NODES = 1 << 20, /* of all waiting pulls together */
    FREE_PULL_BYTES = 16 << 10,         /* waiting pulls that need more are in a budget */
    PULLS_IN_SMALL_LISTS = 1 << 14,     /* a tiny pull counts as at most this fraction of lists */
    FREE_PUSH_BYTES = 128 << 10,        /* longer lists of the tensors of a push are in a budget */
    LIMIT_BUFFERS = 256,
    LIMIT_VIEWS = 64,
};

_Static_assert(LIMIT_HEADER_BYTES < LIMIT_RESPONSE_HEADER_BYTES,
               "the description of every job that can be created fits a reply");
_Static_assert(UINT64_C(3) * (LIMIT_RETAINED_WORKERS + LIMIT_WORLD_SIZE) <
                   LIMIT_RESPONSE_HEADER_BYTES - LIMIT_HEADER_BYTES,
               "the final workers of all retained rounds fit a reply, at 3 bytes a worker");
