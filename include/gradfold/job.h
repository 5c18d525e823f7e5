/* gradfold: jobs, their specs and their state. Included by gradfold.h. */
#ifndef GRADFOLD_JOB_H
#define GRADFOLD_JOB_H

#include "gradfold/types.h"

#ifdef __cplusplus
extern "C" {
#endif

typedef struct gf_client gf_client;

/* -- Policies ------------------------------------------------------------------------------------
 *
 * The first value of each policy is its default. To set a policy to 0 means the default too. */

typedef enum gf_accumulation {
    GF_EXACT = 1,   /* the exact sum, rounded once: the order of arrival changes no bit */
    GF_IN_ORDER = 2 /* plain additions in the order of arrival */
} gf_accumulation;

typedef enum gf_reduction {
    GF_SUM = 1,
    GF_MEAN = 2 /* the exact sum, divided by the number of contributions, or by their weight */
} gf_reduction;

typedef enum gf_non_finite {
    GF_REJECT = 1,   /* a push with a NaN or an infinity is refused */
    GF_PROPAGATE = 2 /* NaN and infinities are added as IEEE 754 says */
} gf_non_finite;

typedef enum gf_durability {
    GF_DURABLE = 1,  /* the job is as durable as the server's state directory */
    GF_IN_MEMORY = 2 /* the job ends with the server, and waits for no disk */
} gf_durability;

/* -- Parts ---------------------------------------------------------------------------------------
 *
 * A job can have several parts, for example one for each fragment of a large model. Each part has
 * nodes, rules and rounds of its own. Most jobs have one part. Their programs need no gf_part. The
 * main part is the one with the lowest number that is not internal. */

typedef struct gf_part {
    const char *name; /* unique in the job, made of the same characters as the name of a job */
    uint32_t number;  /* decides, with the job's name, which of several servers has the part */
} gf_part;

/* -- A spec: which nodes, how many workers, what rules ------------------------------------------
 *
 * One thread builds a spec, which can then create any number of jobs. Functions that change a spec
 * return no error. gf_job_create() reports a lack of memory or a wrong node id. */

typedef struct gf_spec gf_spec;

/* name: 1 to 255 of the characters A-Z a-z 0-9 . _ -, copied. world_size: the number of workers,
 * which are numbered from 0. Returns NULL without memory. Defaults: a round needs all workers, and
 * 2 closed rounds are retained. */
GF_API gf_spec *gf_spec_new(const char *name, uint32_t world_size);

/* NULL is allowed. */
GF_API void gf_spec_free(gf_spec *spec);

/* Adds a node and returns its id: 0, 1, 2, … name: unique in the job, copied; NULL: none. shape:
 * ndim dimensions, the outermost first, copied; NULL with ndim 0: a scalar. */
GF_API uint64_t gf_spec_add_node(gf_spec *spec, const char *name, gf_dtype dtype,
                                 const uint64_t *shape, size_t ndim);

/* The spec describes one part of the job. part: copied. internal: the part has no sums that people
 * care about, so `gradfoldctl status` and the dashboard do not show it. */
GF_API void gf_spec_set_part(gf_spec *spec, const gf_part *part, bool internal);

/* The node holds values that are not gradients. The dashboard does not show their norm. */
GF_API void gf_spec_mark_auxiliary(gf_spec *spec, uint64_t node);

/* The node requires no gradient. The server ignores contributions to this node, but counts them. */
GF_API void gf_spec_freeze_node(gf_spec *spec, uint64_t node);

/* The sum of the node can be pulled after k contributions in a round. k 0, the default: when the
 * round closes. With k above 0, the quorum must be all workers. */
GF_API void gf_spec_expect(gf_spec *spec, uint64_t node, uint32_t k);

/* A round closes grace_ms after `quorum` workers have sent their final push, or at once when all
 * workers have. So a dead worker costs the grace in each round.
 * quorum 0: all workers are needed. */
GF_API void gf_spec_set_quorum(gf_spec *spec, uint32_t quorum, uint64_t grace_ms);

GF_API void gf_spec_set_reduction(gf_spec *spec, gf_reduction reduction);
GF_API void gf_spec_set_accumulation(gf_spec *spec, gf_accumulation accumulation);
GF_API void gf_spec_set_non_finite(gf_spec *spec, gf_non_finite non_finite);
GF_API void gf_spec_set_durability(gf_spec *spec, gf_durability durability);

/* The quantization error of the sums of GF_BF16, GF_F16, GF_I8_BLOCK and GF_I4_BLOCK is added
 * to the sums of the next round. So small values beside large ones are not lost. Default: false. */
GF_API void gf_spec_set_error_feedback(gf_spec *spec, bool error_feedback);

/* The number of closed rounds that can still be pulled; at least 1. */
GF_API void gf_spec_set_retain_rounds(gf_spec *spec, uint32_t rounds);

/* The size of all pushes of one round, for which the server reserves memory. Larger rounds work if
 * the server has free memory. 0, the default: each node gets its expected contributions, or else
 * one from each worker. docs/reference/commands.md has the formula for memory. */
GF_API void gf_spec_set_round_bytes(gf_spec *spec, uint64_t bytes);

/* -- A snapshot of a job --------------------------------------------------------------------------
 *
 * A gf_job is a snapshot and does not change. All that its functions return is valid until
 * gf_job_free(). All threads can read a snapshot at the same time. */

typedef struct gf_job gf_job;

typedef struct gf_node {
    const char *name; /* "" for a node without a name; never NULL */
    const uint64_t *shape;
    size_t ndim;
    gf_dtype dtype;
    bool requires_grad;
    bool is_auxiliary; /* see gf_spec_mark_auxiliary() */
    uint32_t expected; /* contributions that complete the sum; 0: see gf_spec_expect() */
    uint64_t reserved[4];
} gf_node;

typedef struct gf_round {
    uint64_t round;
    gf_round_state state;
    const uint32_t *final_workers; /* workers that have sent their final push, ascending */
    size_t n_final_workers;
    uint64_t pushes; /* the number of accepted pushes */
    uint64_t bytes;  /* the size of the tensors of all accepted pushes */
    uint64_t age_ms; /* time since the round opened */
    uint64_t reserved[4];
} gf_round;

GF_API void gf_job_free(gf_job *job); /* NULL is allowed */
GF_API const char *gf_job_name(const gf_job *job);
GF_API const char *gf_job_part(const gf_job *job); /* "": the part without a name */
/* A random number of this part of the job. A job that is created anew has a different one. */
GF_API uint64_t gf_job_id(const gf_job *job);
GF_API uint32_t gf_job_world_size(const gf_job *job);
GF_API uint32_t gf_job_quorum(const gf_job *job);
GF_API uint64_t gf_job_grace_ms(const gf_job *job);
GF_API gf_reduction gf_job_reduction(const gf_job *job);
GF_API gf_accumulation gf_job_accumulation(const gf_job *job);
GF_API gf_non_finite gf_job_non_finite(const gf_job *job);
GF_API gf_durability gf_job_durability(const gf_job *job);
GF_API uint32_t gf_job_retain_rounds(const gf_job *job);
/* The servers over which an elastic job spreads its gradients. 1 for any other job. */
GF_API uint32_t gf_job_server_count(const gf_job *job);
GF_API bool gf_job_error_feedback(const gf_job *job);
GF_API uint64_t gf_job_round_bytes(const gf_job *job); /* 0: the spec has none */

/* The nodes of a job from gf_job_describe(); a job from gf_job_create() has none. false: there is
 * no such node. */
GF_API size_t gf_job_node_count(const gf_job *job);
GF_API bool gf_job_node(const gf_job *job, uint64_t node, gf_node *out);

/* The rounds that the server still has, ascending. The last one is open. false: index is not below
 * the count. */
GF_API size_t gf_job_round_count(const gf_job *job);
GF_API bool gf_job_round(const gf_job *job, size_t index, gf_round *out);

/* The number of the open round. A restarted worker must not simply resume with this round: it may
 * have pushed to the round before and not have applied that sum. Save the number of the next round
 * with the weights, and resume with that round. */
GF_API uint64_t gf_job_open_round(const gf_job *job);

/* -- Calls -------------------------------------------------------------------------------------
 *
 * These calls block. gradfold.h lists the errors that every call can return. */

/* Creates a job, or finds the job that has the same spec. spec: borrowed for the call. created: is
 * the job new? It can be false for a new job if the first answer was lost. NULL is allowed. job:
 * the caller's until gf_job_free(), without nodes; NULL is allowed. GF_ALREADY_EXISTS: a job with
 * this name has a different spec, or is also on another server of the list. GF_INVALID_ARGUMENT:
 * the spec breaks a rule. GF_RESOURCE_EXHAUSTED: the server cannot reserve the memory of the job;
 * the message has the numbers. */
GF_API gf_code gf_job_create(gf_client *client, const gf_spec *spec, uint32_t timeout_ms,
                             bool *created, gf_job **job, gf_error *error);

/* Asks for the state of a job. part: NULL for the main one. job: the caller's until gf_job_free().
 * GF_NOT_FOUND: there is no such job or part. */
GF_API gf_code gf_job_describe(gf_client *client, const char *name, const gf_part *part,
                               uint32_t timeout_ms, gf_job **job, gf_error *error);

/* Deletes a job with all its parts, on all servers; or only one part. part: NULL for all. Pulls
 * that wait for its sums end with GF_NOT_FOUND. GF_NOT_FOUND: there is no such job or part.
 * For a whole job, a DNS name stands for all its addresses, and a server may have two names. */
GF_API gf_code gf_job_delete(gf_client *client, const char *name, const gf_part *part,
                             uint32_t timeout_ms, gf_error *error);

/* Marks a job as ended. Its sums can still be pulled until other jobs need the memory, for at
 * most seven days. While one of its workers is connected and uses no other job, the job stays. A
 * push to the job makes it resume.
 * GF_NOT_FOUND: there is no such job. */
GF_API gf_code gf_job_end(gf_client *client, const char *name, uint32_t timeout_ms,
                          gf_error *error);

typedef struct gf_job_names gf_job_names;

/* Lists the names of all jobs. names: the caller's until gf_job_names_free(). Fails if one of
 * several servers does not answer. */
GF_API gf_code gf_job_list(gf_client *client, uint32_t timeout_ms, gf_job_names **names,
                           gf_error *error);

/* Lists the parts of a job that are on the same server as `part`. NULL: as parts with number 0. */
GF_API gf_code gf_job_list_parts(gf_client *client, const char *job, const gf_part *part,
                                 uint32_t timeout_ms, gf_job_names **names, gf_error *error);

GF_API size_t gf_job_names_count(const gf_job_names *names);
/* Valid as long as names. NULL: index is not below the count. */
GF_API const char *gf_job_names_get(const gf_job_names *names, size_t index);
GF_API void gf_job_names_free(gf_job_names *names); /* NULL is allowed */

/* Closes a round with the contributions that it has, and opens the next one. Does nothing if the
 * round is closing or closed. part: NULL for the main one. state: the round's state now; NULL is
 * allowed. GF_NOT_FOUND: there is no such job, or the round has been dropped. GF_FUTURE_ROUND: the
 * round has not begun. */
GF_API gf_code gf_round_close(gf_client *client, const char *job, const gf_part *part,
                              uint64_t round, uint32_t timeout_ms, gf_round_state *state,
                              gf_error *error);

#ifdef __cplusplus
}
#endif

#endif
