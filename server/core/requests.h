/* Requests in the form in which the core takes them. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/mapping.h"
#include "core/key_table.h"
#include "fold/fold.h"
#include "fold/tape.h"

enum non_finite {
    NON_FINITE_REJECT = 1,
    NON_FINITE_PROPAGATE = 2
};

enum durability {
    DURABILITY_SERVER = 1,
    DURABILITY_MEMORY = 2
};

enum verdict {
    VERDICT_ACCEPTED = 1,
    VERDICT_DUPLICATE = 2
};

struct node_spec {
    const char *name;
    int dtype; /* not validated yet, like all integers here that stand for enums */
    const uint64_t *shape;
    size_t ndim;
    bool requires_grad;
    uint32_t expected;
    bool auxiliary; /* the node is no gradient, so its norm is not shown */
};

/* How the rounds of a part close, and how they are summed. In a request, the enums can have any
 * value. */
struct part_rules {
    uint32_t world_size;
    uint32_t quorum; /* final workers that a round needs; 0 in a request means world_size */
    uint64_t grace_ms;
    enum reduction reduction;
    enum accumulation accumulation;
    enum non_finite non_finite;
    enum durability durability;
    uint32_t retain_rounds;
    bool error_feedback; /* the quantization error of a sum is added to that of the next round */
};

struct part_spec {
    const char *job;
    const char *name; /* name of the part; "" for the only part of most jobs */
    uint32_t number;  /* decides which of several servers has the part */
    /* The part is for coordination, and its sums are of no interest to users. */
    bool internal;
    bool elastic;         /* the part belongs to an elastic loop: its workers are micro-batches */
    uint64_t round_bytes; /* size of all pushes of one round; 0: computed from the nodes */
    const struct node_spec *nodes;
    size_t n_nodes;
    struct part_rules rules;
};

/* Where a tensor lies in memory that its client shares. */
struct source {
    struct mapping *mapping; /* NULL: the connection has no buffer of that number */
    uint64_t buffer;         /* the client's number for the buffer */
    uint64_t offset;
};

/* A number that a worker attaches to a push, such as its loss. */
struct scalar {
    const char *name;
    double value;
};

struct push_offer {
    const char *job;
    const char *part;
    bool has_round;
    uint64_t round;
    bool any_round; /* the push is added to the round that is open when its body is complete */
    uint32_t worker;
    uint64_t sequence;
    bool final;
    uint32_t weight; /* how often each tensor is added; the protocol's default is 1 */
    bool has_checksum;
    uint64_t checksum; /* XXH3-64 of the tensors */
    const struct contribution *contributions;
    size_t n_contributions;
    uint64_t body_bytes; /* size of the whole body, the skipped bytes included */
    uint64_t skip;       /* bytes left out: they came on a connection that was lost */
    bool has_skip_hash;
    uint64_t skip_hash;           /* body_hash() of the bytes that are left out */
    const struct source *sources; /* one for each contribution; NULL: the tensors are the body */
    const struct scalar *scalars;
    size_t n_scalars;
};

struct pull_offer {
    const char *job;
    const char *part;
    bool has_round;
    uint64_t round;
    const uint64_t *nodes;
    size_t n_nodes; /* 0: all nodes, ascending */
    uint64_t wait_ms;
    bool view;       /* the client can map a segment instead of receiving a body */
    bool as_list;    /* the client reads a TensorList; the core only passes this on */
    uint64_t skip;   /* bytes of the sums that the client has from a connection that was lost */
    uint64_t origin; /* pull_origin() of the sums that the client has partly received */
};

struct close_offer {
    const char *job;
    const char *part; /* NULL: the main part */
    bool has_round;
    uint64_t round;
};

struct put_offer {
    const char *job;
    const char *part;
    const char *key;
    bool has_value; /* false: deletes all keys that begin with `key` */
    const unsigned char *data;
    uint64_t bytes; /* size of `data` */
    bool exact;     /* without a value: deletes only `key` itself */
    bool has_if_version;
    uint64_t if_version; /* the version that `key` must have; 0: it must be absent */
    uint64_t lease_ms;   /* 0: no lease */
    uint64_t writer;
    uint64_t sequence;
};

struct read_offer {
    const char *job;
    const char *part;
    struct key_choice chosen;
    uint64_t after_version;
    uint64_t wait_ms; /* how long to wait until a chosen key has changed after `after_version` */
    bool without_values;
};

/* Returns how many characters at the start of a name are valid. */
size_t name_span(const char *name);
