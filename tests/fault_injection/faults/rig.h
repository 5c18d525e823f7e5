/* The rig: a server in a thread of this process, clients that use real sockets, and an entry for
 * each push.
 *
 * The audit compares the sums with the entries. Push i of a run has the value 1 in element i of
 * each tensor and 0 in the others. An accepted push must read 1 in every sum, a refused one 0, and
 * an unanswered one 0 or 1. */
#pragma once

#include <pthread.h>
#include <uv.h>

#include "admin/admin.h"
#include "core/core.h"
#include "gradfold/gradfold.h"
#include "server.h"

enum {
    RIG_CLIENTS = 4,
    RIG_PUSHES = 16, /* pushes of a run; also the smallest number of elements */
    RIG_NODES = 2048,
    RIG_PATIENCE_MS = 5000, /* time limit of whatever must succeed */
};

/* The job of a scenario. All its nodes are alike. */
struct model {
    const char *name;
    size_t n_nodes;
    uint64_t elements; /* of each node, at least RIG_PUSHES */
    gf_dtype dtype;    /* 0 means GF_F32 */
    uint32_t world;
    uint32_t quorum; /* 0 means all workers */
    uint32_t expected;
    uint32_t retain; /* 0 means 2 rounds */
    uint64_t grace_ms;
    bool mean;
    bool in_order;
    bool in_memory;
    bool first_frozen; /* node 0 is frozen */
    bool named;        /* nodes have names */
};

enum fate {
    FATE_UNKNOWN, /* no verdict was received */
    FATE_ACCEPTED,
    FATE_REFUSED
};

struct entry {
    uint64_t round;
    uint32_t worker;
    uint64_t sequence;
    bool final;
    gf_dtype dtype; /* dtype of the tensors; 0: the dtype of the job */
    size_t first;   /* the first node */
    size_t n;       /* number of nodes */
    enum fate fate;
    uint64_t shape[1];
    gf_tensor *tensors;
};

struct rig {
    uv_loop_t loop;
    uv_async_t call; /* runs `function` in the thread of the server, without faults */
    void (*function)(struct rig *rig);
    uv_sem_t called;
    pthread_t thread;
    struct server_options options;
    struct server *server;
    bool running; /* the thread of the server runs */
    bool made;    /* the server was created */
    bool serving; /* the server was started */
    bool asked;   /* the server was asked to stop */
    struct ip_address address;
    struct ip_address admin;
    struct core_stats stats;
    struct admin_numbers numbers;

    bool strict;  /* no fault is armed: every call must have the expected result */
    bool forever; /* the fault lasts: calls may time out */
    uint32_t timeout_ms;
    gf_client *client[RIG_CLIENTS];
    gf_error error;

    struct model model;
    bool deleted;     /* the scenario has deleted the job */
    bool may_discard; /* pushes of workers that are not final may be missing in the sums */
    size_t n_entries;
    struct entry entries[RIG_PUSHES];
    char failure[600]; /* the first error; "": none */
};

/* -- The server -- */

void rig_init(struct rig *rig);

/* Uses 127.0.0.1 instead of an address for this process only. */
void rig_listen_on_localhost(struct rig *rig);

/* Creates and starts the server with rig->options. Faults can happen. Returns false on failure. */
bool rig_serve(struct rig *rig);

/* Runs the function in the thread of the server and waits for the end. */
void rig_call(struct rig *rig, void (*function)(struct rig *rig));

/* Asks the server to stop. Does not wait. */
void rig_stop(struct rig *rig);

/* Updates rig->stats and rig->numbers. */
void rig_look(struct rig *rig);

/* Waits until this number of pulls and pushes waits at the server. With a fault, waits only for a
 * short time. */
void rig_wait(struct rig *rig, uint64_t pulls, uint64_t pushes);

/* Stops the server, waits for the end and frees everything. */
void rig_end(struct rig *rig);

/* -- Checks -- */

void rig_fail(struct rig *rig, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Checks the result of a call. With a fault, the call may also fail, but with a clear error. */
void rig_check(struct rig *rig, const char *what, gf_code code, gf_code expected);

/* -- clients.c: calls of the clients -- */

/* Call it once, before allocations are counted. */
void rig_make_vectors(void);

/* host: a name instead of the server's address; NULL: the address. */
gf_code rig_connect(struct rig *rig, int i, const char *host);
gf_code rig_create(struct rig *rig, int i, const struct model *model);

/* Makes the entry of a push. first, n: its nodes. */
struct entry *rig_entry(struct rig *rig, uint64_t round, uint32_t worker, uint64_t sequence,
                        bool final, size_t first, size_t n);
gf_push_args rig_push_args(struct rig *rig, const struct entry *entry);
void rig_settle(struct rig *rig, struct entry *entry, gf_code code);

/* Pushes all nodes and notes the verdict. */
gf_code rig_push(struct rig *rig, int i, uint64_t round, uint32_t worker, uint64_t sequence,
                 bool final);

/* Arguments for pulling n nodes from `first`. which: one of two sets of memory, 0 or 1. */
gf_pull_args rig_pull_args(struct rig *rig, int which, uint64_t round, size_t first, size_t n);
gf_code rig_pull(struct rig *rig, int i, uint64_t round, size_t first, size_t n);

/* -- audit.c: checks after the faults -- */

/* Compares the sums with the entries, runs one more job, and checks that everything is freed. */
void rig_audit(struct rig *rig);

/* GETs a path of the admin interface without faults on the client side. Returns the status; 0: no
 * answer. */
int rig_get(struct rig *rig, const char *path);

/* Sends bytes on a new socket and waits for the end of the stream, without faults on the client
 * side. */
void rig_send_raw(struct rig *rig, const void *bytes, size_t n);
