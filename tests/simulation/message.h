/* The contents of a push. They stay the same however often it is sent. A restarted worker sends the
 * same message, or one with the same header and other values. */
#pragma once

#include "plan.h"

enum {
    MESSAGE_TERMS = 8
};

/* The flaw of a push that the server must refuse. */
enum flaw {
    FLAW_NONE,
    FLAW_NODE,
    FLAW_SHAPE,
    FLAW_DTYPE,
    FLAW_LENGTH,
    FLAW_CHECKSUM,
    FLAW_NON_FINITE,
    FLAW_WORKER,
    FLAW_FUTURE,
    FLAW_WEIGHT,
    FLAW_TOO_MANY, /* contributions to a node that expects fewer */
    FLAW_CONFLICT, /* the key of another push */
    FLAW_COUNT
};

struct message {
    struct message *next; /* the job that the push belongs to */
    const struct plan_job *job;
    struct push_offer offer;
    struct contribution contributions[MESSAGE_TERMS];
    uint64_t shapes[MESSAGE_TERMS][2];
    uint64_t offsets[MESSAGE_TERMS]; /* of the tensors in the body */
    bool non_finite; /* a tensor contains NaN or infinity, and its node requires a gradient */
    bool checksum_wrong;
    bool length_wrong;
    unsigned char *body;

    /* -- What the worker knows (worker.c, audit.c) -- */
    bool planned; /* the push adds 1 to an element of the audit node */
    unsigned audit_element;
    unsigned variant;
    uint64_t skip; /* bytes that the server may have from a wire that was cut */
    unsigned sendings;
    unsigned refusals; /* attempts that were answered with an error */
    bool has_rival;    /* another planned message has the same key */
    bool was_changed;  /* its worker wrote to shared memory before the answer */
    bool counted;      /* an attempt was answered ACCEPTED or DUPLICATE */
};

/* Push number k (0 … job->pushes - 1) of a worker in a round; its sequence is k + 1. The variant
 * changes only the values. */
struct message *message_planned(const struct plan_job *job, uint64_t round, uint32_t worker,
                                unsigned k, uint64_t seed, unsigned variant);

/* A final push without tensors, for a worker whose planned final push was refused. */
struct message *message_final(const struct plan_job *job, uint64_t round, uint32_t worker,
                              uint64_t sequence);

/* The initial weights of a job, in one final push. They differ for each seed. */
struct message *message_initial(const struct plan_job *job, uint64_t seed);

/* A push outside the plan, made from the planned push `like`. Has the flaw if the job allows it. */
struct message *message_flawed(const struct message *like, enum flaw flaw, uint64_t sequence);

void message_free(struct message *message);

/* The numbers at the beginning of a tensor: its elements, or its scales. */
struct numbers {
    enum dtype dtype;
    uint64_t n;
};

struct numbers message_numbers(const struct message *message, size_t i);

/* Bytes of contribution i, and of all contributions. */
uint64_t message_bytes(const struct message *message, size_t i);
uint64_t message_end(const struct message *message);

/* The bits of the integer x, -3 … 3, in the dtype. */
uint64_t message_integer_bits(enum dtype dtype, int x);
