/* The rules of the protocol, written a second time and as simply as possible. The core is compared
 * with this model. The model reads nothing from the core. */
#pragma once

#include "message.h"

enum {
    MODEL_ROUNDS = 64
};

/* An accepted push. */
struct counted {
    struct counted *next;
    const struct message *message;
    uint32_t ignored;
};

struct model_sum {
    bool known;
    bool in_range;
    uint32_t contributions;
    uint64_t weight;
    unsigned char *bytes;
    float *residuals; /* the quantization error, if the job carries it on */
};

struct model_round {
    enum round_model_state {
        MODEL_OPEN = 1,
        MODEL_CLOSING,
        MODEL_CLOSED
    } state;
    uint64_t number;
    uint32_t finals; /* a bit for each worker */
    unsigned n_final;
    uint64_t grace_at_ms; /* NO_WAKE: the quorum is not reached */
    struct counted *pushes;
    unsigned n_pushes;
    uint32_t accepted[PLAN_NODES]; /* contributions */
    struct model_sum sums[PLAN_NODES];
};

/* A job from its creation to its deletion. A later job of the same name has a model of its own. */
struct model_job {
    struct model_job *next;
    const struct plan_job *plan;
    bool deleted;
    bool just_deleted; /* in this step */
    bool was_gone;     /* no request came for --job-timeout, so the job may have lost its room */
    uint64_t used_ms;  /* when a worker last asked for something */
    const struct peer *loader;     /* may send the initial weights; NULL: nobody */
    const struct message *initial; /* the initial weights that count */
    uint64_t n_rounds;             /* that have begun */
    uint64_t first_known; /* a restarted server has forgotten the rounds that were retired */
    struct model_round rounds[MODEL_ROUNDS];
};

struct model {
    struct model_job *jobs; /* newest first */
};

/* The expected reply. */
struct verdict_model {
    enum code code;
    bool repeated;
    const struct counted *same; /* repeated: the push that counted */
    uint32_t ignored;
};

struct model_job *model_find(const struct model *model, const char *name);
struct model_job *model_create(struct model *model, const struct plan_job *plan);
struct model_round *model_open(struct model_job *job);

/* NULL when it is retired or has not begun. */
struct model_round *model_round(struct model_job *job, uint64_t number);

/* The newest that is closed, or NULL. */
struct model_round *model_newest_closed(struct model_job *job);

void model_start_closing(struct model_job *job, struct model_round *round);

/* The job holds weights, and has not stored the initial ones yet. */
bool model_is_loading(const struct model_job *job);

/* Sets the time. Rounds whose grace is over start to close. */
void model_advance(struct model *model, uint64_t now_ms);

/* The round of a push that names none. */
uint64_t model_push_round(struct model_job *job, const struct message *m);

/* The expected reply to a push whose key and header are those of a counted one. */
struct verdict_model model_compare(const struct counted *c, const struct message *m);

/* The expected reply to a push: at its offer, and when its body is complete. */
struct verdict_model model_offer(struct model_job *job, const struct message *m, uint64_t round);
struct verdict_model model_commit(struct model_job *job, const struct message *m, uint64_t round);

/* Counts an accepted push. */
const struct counted *model_count(struct model_job *job, const struct message *m, uint64_t round,
                                  uint64_t now_ms);

/* The server was killed and started again. */
void model_restart(struct model *model, uint64_t now_ms);

/* The exact sum, of a closed round or of a node that has all expected contributions. In a job
 * that holds weights, the node's version after a closed round. */
const struct model_sum *model_sum(struct model_job *job, struct model_round *round, size_t node);

/* True if the node has all expected contributions. */
bool model_complete(const struct model_job *job, const struct model_round *round, size_t node);

void model_free(struct model *model);
