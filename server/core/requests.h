/* Requests in the form in which the core takes them. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/mapping.h"
#include "base/step_phases.h"
#include "core/limits.h"
#include "fold/fold.h"
#include "fold/tape.h"
#include "fold/update.h"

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
    bool auxiliary; /* the node is not a gradient, so its norm is not shown */
    bool is_loss;   /* the node is the loss of an elastic job, and has its own weight */
    uint32_t rounding;
    uint32_t rows;                     /* as in struct node */
    uint64_t capacity;                 /* above 0: the table takes raw ids */
    uint64_t stored_rows;              /* of its initial weights; a store omits this */
    const struct optimizer *optimizer; /* nullptr: that of the part */
    const struct uniform *init;        /* nullptr: zeros */
};

static inline const struct optimizer *part_spec_optimizer(const struct node_spec *node,
                                                          const struct optimizer *of_part)
{
    return node->optimizer != nullptr ? node->optimizer : of_part;
}

/* What all workers of an elastic job must agree on. */
struct elastic_spec {
    uint32_t microbatches; /* 0: the job is imported, and its first worker sets all of this */
    const char *settings;
    uint64_t gradients_hash;
    uint32_t reduction; /* only compared; the gradient parts have their own rules */
    uint32_t rounding;
};

/* Which servers have the mean gradients of an elastic job: see core/elastic/placements.h. */
struct placement {
    uint64_t id; /* 0: the part has no placement */
    uint64_t run;
    uint64_t first_step;
    const uint32_t *servers; /* the ids of the servers besides the coordinator */
    size_t n_servers;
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
    bool error_feedback;  /* the quantization error of a sum is added to that of the next round */
    bool holds_weights;   /* see core/rounds/weights.h */
    bool sums_by_default; /* the part holds weights, and its creator has named no reduction */
    /* The part has grown from one worker, so the rounds before this one hold no pushes. */
    uint64_t first_quorum_round;
};

/* What makes a part a share of a spread job. Clients cut the model, and join its sums. */
struct spread {
    uint64_t servers_hash;
    uint32_t servers;     /* 0: the part is no share */
    uint32_t model_nodes; /* the first nodes, which are frozen and only describe the model */
};

struct part_spec {
    const char *job;
    const char *name;         /* name of the part; "" for the only part of most jobs */
    uint64_t initial_version; /* the first round of a part that holds weights */
    uint64_t training;        /* as in struct part */
    const char *given_names;  /* as in struct part */
    uint32_t number;          /* decides which of several servers has the part */
    /* The part is for coordination, and its sums are of no interest to users. */
    bool internal;
    bool is_elastic;      /* the part belongs to an elastic job */
    uint64_t round_bytes; /* size of all pushes of one round; 0: computed from the nodes */
    const struct node_spec *nodes;
    size_t n_nodes;
    struct part_rules rules;
    const struct optimizer *optimizer; /* nullptr: Add */
    struct spread spread;
    /* The number of nodes in each chunk, if the part has the mean gradients of an elastic job. */
    const uint32_t *chunks;
    size_t n_chunks;
    struct placement placement;
    bool has_elastic_spec; /* the part has the checkpoints of an elastic job */
    struct elastic_spec elastic_spec;
    uint64_t run; /* the run of the worker's state, which a store omits; 0: none */
};

/* Micro-batches of a step that one worker adds and pushes together. */
struct assignment {
    uint32_t first;
    uint32_t microbatches;
};

/* What a push of an assignment says about its components: see core/rounds/partial_sums.h. */
struct partial_sum {
    uint32_t weight;      /* sum of the weights of the micro-batches */
    uint32_t loss_weight; /* sum of the weights of the micro-batches that have a loss */
    /* So many components at the beginning have the factor FOLD_HIGH_FACTOR. */
    uint32_t high_components;
    uint32_t skipped; /* micro-batches with the weight 0 */
    bool is_lent;    /* the worker leaves its shared memory unchanged until the step has its mean */
    bool keeps_mean; /* the push stands for a whole step, and has no component but the loss */
};

/* Names a blob of a checkpoint by its content. */
struct blob_name {
    uint64_t hash; /* body_hash() */
    uint64_t check;
    uint32_t bytes;
};

/* Where a tensor is in memory that its client shares. */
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

/* An offer is the header of a push: all that the server knows before it reads the body. */
struct push_offer {
    const char *job;
    const char *part;
    bool has_round;
    uint64_t round;
    bool any_round; /* the push is added to the round that is open when its body is complete */
    bool has_earliest_round;
    uint64_t earliest_round; /* with any_round: no copy of the push is in an earlier round */
    uint32_t worker;
    uint64_t sequence;
    bool final;
    uint32_t weight;       /* how often each tensor is added; the protocol's default is 1 */
    bool lacks_weight;     /* the program has given no weight */
    const uint64_t *after; /* sequences of the worker's earlier pushes, which must have counted */
    size_t n_after;
    bool promises_goodbye;  /* the client sends Goodbye unless it is killed or fails */
    bool is_paired;         /* the client's pull of the round follows at once */
    bool is_initial;        /* the tensors are initial weights */
    uint64_t first_element; /* where the first of these begins in its node */
    bool has_lr;
    double lr;                /* of the nodes that have the part's optimizer */
    const uint32_t *lr_nodes; /* these nodes have the rates in `lrs` */
    const double *lrs;
    size_t n_lrs;
    /* For monitoring, and neither stored nor compared: see the message Push. */
    bool has_pulled_version, has_wait;
    uint64_t pulled_version;
    uint32_t waited_ms;
    bool has_hold;
    uint32_t hold_ms; /* how long the push may wait for the in-place fold */
    bool has_checksum;
    uint64_t checksum; /* XXH3-64 of the tensors */
    const struct contribution *contributions;
    size_t n_contributions;
    uint32_t loss_terms; /* for monitoring, and not stored: see the message PartialSum */
    uint64_t body_bytes; /* size of the whole body, the skipped bytes included */
    uint64_t skip;       /* bytes omitted: they came on a connection that was lost */
    bool has_skip_hash;
    uint64_t skip_hash;           /* body_hash() of the bytes that are omitted */
    const struct source *sources; /* one for each contribution; NULL: the tensors are the body */
    const struct scalar *scalars;
    size_t n_scalars;
    /* `worker` is the first micro-batch of an assignment: see partial_sum_sequence(). */
    bool has_partial_sum;
    struct partial_sum partial;
    uint64_t first_mean; /* with a partial sum: no worker needs the rounds before this one */
    bool has_blob;       /* the body is a blob of a checkpoint */
    struct blob_name blob;
};

/* The last push to a numbered round that a pull's client has made in the part. */
struct own_push {
    bool exists;
    uint64_t round;
    uint32_t worker;
    bool has_conflict; /* a push to this round had got CONFLICT before the pull began */
};

struct row_ids {
    uint32_t index; /* of the table in pull_offer.nodes */
    const unsigned char *ids;
    size_t bytes;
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
    bool has_blob;   /* the pull asks for a blob of a checkpoint instead of sums */
    struct blob_name blob;
    struct own_push own;
    const struct row_ids *rows;
    size_t n_rows;
    struct { /* the message Piece */
        bool exists;
        bool begins;
        uint64_t first_element;
        uint64_t elements;
    } piece;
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
    bool has_value; /* false: deletes the key */
    const unsigned char *data;
    uint64_t bytes; /* size of `data` */
    bool if_absent; /* an existing value stays */
};

enum want { /* numbered as on the wire */
    WANT_NOTHING = 1,
    WANT_WORK = 2,
    WANT_RESULT = 3,
    WANT_STEP = 4,
    WANT_RESUME = 5,
    WANT_STATE = 6,
    WANT_COPY = 7,
    WANT_BEGIN = 8
};

enum order { /* numbered as on the wire */
    ORDER_CONTINUE = 1,
    ORDER_COMPUTE = 2,
    ORDER_SAVE = 3,
    ORDER_DROP = 4,
    ORDER_DONE = 5,
    ORDER_HASH = 6,
    ORDER_LOAD = 7,
    ORDER_START = 8,
    ORDER_WRITE = 9,
    ORDER_MOVE = 10
};

enum member_stage { /* numbered as on the wire */
    STAGE_NONE,
    STAGE_LEFT,
    STAGE_LEAVING,
    STAGE_WAITING,
    STAGE_JOINED,
    STAGE_FIRST
};

/* The message Member of proto/gradfold.proto explains the fields. */
struct job_member {
    uint64_t id;
    char address[LIMIT_MEMBER_ADDRESS + 1];
    enum member_stage stage;
    uint32_t server;
    uint64_t run;
    uint32_t silent_s;
    bool is_reached;
    bool has_result;
    uint64_t folder;
    uint32_t heard_depth;
};

/* The message ServerPath of proto/gradfold.proto explains the fields. */
struct server_path {
    uint32_t server;
    bool is_local;
    enum member_stage stage;
    uint32_t spread_us;
    uint32_t alone_us;
};

/* What a worker says of its state before a step. */
struct state_report {
    bool is_known;
    uint64_t hash;
    uint64_t non_finite; /* elements that are NaN or infinite */
};

/* Identifies a state within its run. After a failover, a step can be made twice, and on GPUs with
 * other bits. So the step alone is not enough. */
struct state_position {
    uint64_t step;
    uint64_t lineage; /* the placement that made the last mean; 0: the run began with the state */
};

/* A moving average of the times that a worker has measured. */
struct step_times {
    double phase_s[STEP_PHASES];
    double total_s; /* 0: nothing is measured */
    uint64_t steps; /* the weight of the average */
    /* The times of one micro-batch, as in the message Claim; 0: unknown. Advice compares them with
     * total_s, so they are averaged like it. The newest times may be those of a short step. */
    double microbatch_s, program_s, adding_s;
};

/* The parts of a claim. The message Claim of proto/gradfold.proto explains their fields. */

/* What the worker computes, and when it ends. */
struct claim_progress {
    const struct assignment *assignments;
    size_t n_assignments;
    bool is_computing;
    uint32_t computing;
    uint64_t planned_steps;
    bool is_plan_estimate;
    bool is_finish;
    bool is_leaving;
    bool wants_one_assignment;
    bool wants_whole_step;
};

/* For the scheduler and the worker's presence. */
struct claim_times {
    uint32_t wait_ms;
    uint32_t presence_ms;
    uint64_t microbatch_us;
    uint64_t load_us;
    uint64_t pace_us;
    uint32_t push_ms;
    uint32_t busy_ms;
    uint32_t quiet_ms;
    uint32_t sending_ms;
    uint32_t backlog_ms;
    uint32_t long_path_ms;
    uint32_t local_steps;
};

/* For core/elastic/placements.h. */
struct claim_placement {
    uint64_t placement;
    bool is_placement_invalid;
    uint32_t chunks;
    uint64_t mean_bytes;
    uint64_t cache_bytes;
    bool has_spare_memory_bytes;
    uint64_t spare_memory_bytes;
};

/* For core/elastic/saves.h. */
struct claim_saves {
    uint32_t save_ms;
    bool can_write_file;
    uint64_t file_step;
    uint32_t file_age_s;
    uint32_t write_ms;
};

/* For core/elastic/statistics.h. */
struct claim_report {
    const uint64_t *phase_us; /* STEP_PHASES times, or NULL */
    uint64_t program_us;
    uint64_t adding_us;
    const struct scalar *metrics;
    size_t n_metrics;
    uint64_t metrics_step;
};

/* For core/elastic/witnesses.h. */
struct claim_checks {
    uint64_t hardware;
    uint64_t libraries;
    bool is_dispute;
    bool has_accepted_step;
    uint64_t accepted_step;
};

/* Only core/requests/claim.c reads a whole claim. */
struct claim_offer {
    const char *job;
    uint64_t step;
    int want;
    const char *name;
    struct state_report state;
    uint64_t lineage;
    uint32_t checkpoint_every;
    const uint32_t *servers;
    size_t n_servers;
    const struct server_path *paths;
    size_t n_paths;
    uint32_t exchange_ms;
    bool gives_witness;
    struct claim_progress progress;
    struct claim_times times;
    struct claim_placement placing;
    struct claim_saves saves;
    struct claim_report report;
    struct claim_checks checks;
};

/* The message HealthCheck of proto/gradfold.proto explains the fields. */
struct health_check {
    uint64_t run;
    const uint64_t *tombstones;
    size_t n_tombstones;
    const uint64_t *superseded;
    size_t n_superseded;
    uint64_t placement;
    uint64_t discarded;
    uint64_t step;
    uint64_t saved_step;
    uint32_t presence_ms;
    bool has_ended;
    uint64_t wanted_step;
    bool is_coordinator;
    const char *coordinator; /* may be NULL */
    char *const *exclusions;
    size_t n_exclusions;
    const char *non_finite; /* may be NULL */
    bool has_workers;
    const struct job_member *member; /* NULL: the sender announces none */
    bool is_own_server;
    const struct job_member *known;
    size_t n_known;
};

struct save_offer {
    const char *job;
    uint64_t step;
    uint64_t hash;
    const struct blob_name *blobs;
    size_t n_blobs;
    const char *witness; /* NULL: none */
};

/* Returns how many characters at the start of a name are valid. */
size_t name_span(const char *name);

bool job_name_is_valid(const char *name);

/* The job names that begin with the same n bytes as `prefix`. The bytes can include the final NUL.
 * With n = 0, these are all names. */
struct name_scope {
    const char *prefix;
    size_t n;
};

bool name_is_in_scope(const char *name, struct name_scope scope);
