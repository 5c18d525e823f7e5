#include "loop/microbatches.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/random.h>
#include <unistd.h>

#include "lib/op.h"
#include "link/clock.h"

enum {
    WATCH_MS = 1000,     /* the longest wait of one read, which the server keeps after a step */
    LONG_STEP_MS = 10000 /* a worker that waits so long says so */
};

static const gf_part claims_part = {.name = CLAIMS_PART};

static uint64_t wall_clock_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
}

bool microbatches_init(struct loop_job *job, struct microbatches *all, uint32_t n,
                       const gf_state *like)
{
    char host[64] = "";
    struct claims *claims = &all->claims;
    if (getrandom(&claims->worker, sizeof claims->worker, 0) != sizeof claims->worker)
        return loop_fail(job, GF_CLIENT_SYSTEM, "cannot draw a random number");
    claims->n = n;
    claims->first_choice = (uint32_t)(claims->worker % n);
    claims->worker |= 1; /* it is also the writer of the keys */
    gethostname(host, sizeof host - 1);
    snprintf(all->name, sizeof all->name, "%s:%ld", host, (long)getpid());
    claims->microbatches = calloc(n, sizeof *claims->microbatches);
    all->wanted = calloc(like->n_arrays + 1, sizeof *all->wanted);
    if (claims->microbatches == NULL || all->wanted == NULL || !outbox_init(&all->outbox, like) ||
        !gradients_init(&all->means, like))
        return loop_fail_for_memory(job);
    for (size_t i = 0; i < all->means.n; i++) {
        all->wanted[i] = (gf_gradient){.node = i, .data = all->means.arrays[i].data};
        array_bytes(&all->means.arrays[i], &all->wanted[i].bytes);
    }
    return true;
}

void microbatches_free(struct microbatches *all)
{
    gf_op_free(all->pull);
    gf_op_free(all->save.op);
    outbox_free(&all->outbox);
    gradients_free(&all->means);
    free(all->wanted);
    free(all->claims.microbatches);
}

/* -- What the server knows --------------------------------------------------------------------- */

static bool check_pushes(struct loop_job *job, struct microbatches *all)
{
    struct claims *claims = &all->claims;
    gf_job *main;
    gf_round round;
    claims->checked_ms = clock_now_ms();
    if (!loop_describe(job, &main))
        return false;
    const bool is_over = gf_job_open_round(main) > claims->step;
    for (uint32_t i = 0; i < claims->n; i++)
        claims->microbatches[i].is_pushed = is_over;
    for (size_t k = 0; gf_job_round(main, k, &round); k++)
        for (size_t i = 0; round.round == claims->step && i < round.n_final_workers; i++)
            if (round.final_workers[i] < claims->n)
                claims->microbatches[round.final_workers[i]].is_pushed = true;
    gf_job_free(main);
    return true;
}

/* Claims need no disk, so their part ends with the server. */
static bool create_claims(struct loop_job *job, struct microbatches *all)
{
    gf_error error;
    if (!check_pushes(job, all)) /* also: a new part would bring a deleted job back */
        return false;
    for (uint32_t i = 0; i < all->claims.n; i++)
        all->claims.microbatches[i].version = 0;
    all->keys_version = 0;
    gf_spec *spec = gf_spec_new(job->name, 1);
    if (spec != NULL)
        gf_spec_set_durability(spec, GF_IN_MEMORY);
    return loop_create_part(job, spec, CLAIMS_PART, NULL, NULL, &error) == GF_OK ||
           loop_fail_with(job, &error);
}

static void note_keys(struct microbatches *all, const gf_keys *keys)
{
    struct claims *claims = &all->claims;
    const uint64_t now_ms = clock_now_ms(), wall_ms = wall_clock_ms();
    for (size_t k = 0; k < keys->n; k++) {
        struct claim claim = {0};
        const unsigned long index = strtoul(keys->list[k].key, NULL, 10);
        claim_read(keys->list[k].value, keys->list[k].bytes, &claim);
        if (index < claims->n)
            claims_note(claims, (uint32_t)index, &claim, keys->list[k].version, now_ms, wall_ms);
    }
    claims->read_ms = now_ms;
    all->keys_version = keys->version;
}

/* wait_ms: for a change since the last read */
static bool read_submit(struct loop_job *job, const struct microbatches *all, uint32_t wait_ms,
                        gf_op **op)
{
    gf_error error;
    const gf_read_args read = {.size = sizeof read,
                               .job = job->name,
                               .part = &claims_part,
                               .job_id = job->id,
                               .after_version = all->keys_version,
                               .wait_ms = wait_ms,
                               .timeout_ms = GF_NO_TIMEOUT};
    return gf_read_submit(job->client, &read, op, &error) == GF_OK || loop_fail_with(job, &error);
}

/* Frees the operation. */
static bool read_end(struct loop_job *job, struct microbatches *all, gf_op *op)
{
    gf_error error;
    gf_keys *keys = NULL;
    const gf_code code = loop_wait(job, GF_OK, op, &error);
    if (gf_op_read_result(op, &keys))
        note_keys(all, keys);
    gf_keys_free(keys);
    gf_op_free(op);
    if (code == GF_NOT_FOUND)
        return create_claims(job, all);
    return code == GF_OK || loop_fail_with(job, &error);
}

/* -- Claiming ---------------------------------------------------------------------------------- */

static uint32_t own_ms(const struct microbatches *all)
{
    const uint32_t computing_ms = recent_times_longest(&all->computing);
    return computing_ms == 0 ? 0 : computing_ms + recent_times_longest(&all->outbox.travel);
}

static bool saves_first(const struct microbatches *all, uint32_t index)
{
    return index == 0 && all->checkpoint != NULL;
}

/* Puts the claim, and reads all claims in the same round trip. */
static bool try_claim(struct loop_job *job, struct microbatches *all,
                      const struct claims_decision *decision, bool *is_ours)
{
    struct microbatch *microbatch = &all->claims.microbatches[decision->index];
    struct claim claim = {.step = all->claims.step,
                          .worker = all->claims.worker,
                          .began_ms = wall_clock_ms(),
                          .expected_ms = own_ms(all),
                          .takeovers = decision->takeovers};
    if (claim.expected_ms != 0 && saves_first(all, decision->index))
        claim.expected_ms += recent_times_longest(&all->saving);
    memcpy(claim.name, all->name, sizeof claim.name);
    char key[16];
    snprintf(key, sizeof key, "%" PRIu32, decision->index);
    const gf_put_args put = {.size = sizeof put,
                             .job = job->name,
                             .part = &claims_part,
                             .job_id = job->id,
                             .key = key,
                             .value = &claim,
                             .bytes = sizeof claim,
                             .conditional = true,
                             .if_version = microbatch->version,
                             .writer = claim.worker,
                             .sequence = all->puts++,
                             .timeout_ms = GF_NO_TIMEOUT};
    gf_op *op = NULL, *read = NULL;
    gf_error error;
    uint64_t version = 0;
    gf_code code = gf_put_submit(job->client, &put, &op, &error);
    microbatch->version = 0; /* stays so if another worker has created the part anew */
    const bool has_read =
        code == GF_OK && read_submit(job, all, 0, &read) && read_end(job, all, read);
    if (has_read && (code = loop_wait(job, code, op, &error)) == GF_OK)
        gf_op_put_result(op, &version);
    gf_op_free(op);
    *is_ours = version != 0;
    return code == GF_OK || code == GF_NOT_FOUND ? has_read : loop_fail_with(job, &error);
}

static bool send_gradient(struct loop_job *job, struct microbatches *all)
{
    if (all->save.op != NULL) {
        loop_wait_any(job, &all->save.op, 1, NEVER);
        recent_times_add(&all->saving, all->save.op->ended_ms - all->save_began_ms);
    }
    return checkpoint_save_end(job, &all->save) && outbox_send(job, &all->outbox);
}

static bool begin_computing(struct loop_job *job, struct microbatches *all, uint32_t index)
{
    if (!all->has_claim) /* so workers do not collide at the beginning of the next step */
        all->claims.first_choice = index;
    all->has_claim = true;
    if (!send_gradient(job, all))
        return false;
    all->save_began_ms = clock_now_ms();
    return !saves_first(all, index) ||
           checkpoint_save_begin(job, &all->save, all->claims.step, false, all->checkpoint);
}

/* -- Waiting ----------------------------------------------------------------------------------- */

static bool take_mean(struct loop_job *job, struct microbatches *all)
{
    gf_error error;
    const gf_code code = gf_op_wait(all->pull, &error);
    gf_op_free(all->pull);
    all->pull = NULL;
    job->said &= ~(unsigned)REMARK_NO_SERVER;
    if (code == GF_FUTURE_ROUND)
        return loop_fail_as_vanished(job);
    if (code != GF_OK && code != GF_NOT_FOUND)
        return loop_fail_with(job, &error);
    if (code == GF_NOT_FOUND && !check_pushes(job, all)) /* is the whole job gone? */
        return false;
    if (code == GF_NOT_FOUND)
        memset(all->means.data, 0, all->means.bytes);
    all->outcome = code == GF_OK ? STEP_HAS_MEAN : STEP_LOST;
    return true;
}

static void say_if_long(struct loop_job *job, const struct microbatches *all, uint64_t since_ms)
{
    const struct claims *claims = &all->claims;
    if (clock_now_ms() < since_ms + LONG_STEP_MS || !loop_may_say(job, REMARK_LONG_STEP))
        return;
    loop_say(job, false,
             "waiting for step %" PRIu64 ", without a limit. `gradfoldctl status` shows who "
             "computes its micro-batches",
             claims->step);
}

static bool wait_for_news(struct loop_job *job, struct microbatches *all, uint64_t until_ms)
{
    gf_op *ops[2 + OUTBOX_PARCELS] = {NULL, all->pull};
    if (!send_gradient(job, all) || !read_submit(job, all, WATCH_MS, &ops[0]))
        return false;
    for (size_t i = 0; i < OUTBOX_PARCELS; i++)
        ops[2 + i] = all->outbox.parcels[i].op;
    loop_wait_any(job, ops, sizeof ops / sizeof *ops, until_ms);
    if (gf_op_test(ops[0]))
        return read_end(job, all, ops[0]);
    gf_op_free(ops[0]);
    return true;
}

bool microbatches_begin_step(struct loop_job *job, struct microbatches *all, uint64_t step,
                             struct packed_state *checkpoint)
{
    gf_error error;
    gf_op *read = NULL;
    const bool follows = all->outcome == STEP_HAS_MEAN && step == all->claims.step + 1;
    const gf_pull_args pull = {.size = sizeof pull,
                               .job = job->name,
                               .job_id = job->id,
                               .round = step,
                               .gradients = all->wanted,
                               .n_gradients = all->means.n,
                               .timeout_ms = GF_NO_TIMEOUT};
    claims_begin_step(&all->claims, step);
    all->checkpoint = checkpoint;
    all->outcome = STEP_OPEN;
    all->has_claim = false;
    if (gf_pull_submit(job->client, &pull, &all->pull, &error) != GF_OK)
        return loop_fail_with(job, &error);
    if (!read_submit(job, all, 0, &read) || !read_end(job, all, read))
        return false;
    if (gf_op_test(all->pull))
        return take_mean(job, all);
    return follows || check_pushes(job, all); /* the claims of finished work may be lost */
}

bool microbatches_claim(struct loop_job *job, struct microbatches *all, uint32_t *index)
{
    const uint64_t since_ms = clock_now_ms();
    bool is_ours = false;
    while (all->outcome == STEP_OPEN) {
        if (!outbox_collect(job, &all->outbox, false))
            return false;
        if (gf_op_test(all->pull)) /* a late gradient is still compared with the one that counts */
            return send_gradient(job, all) && take_mean(job, all);
        const struct claims_decision next =
            claims_decide(&all->claims, own_ms(all), clock_now_ms());
        if (!(next.kind == CLAIMS_CLAIM   ? try_claim(job, all, &next, &is_ours)
              : next.kind == CLAIMS_CHECK ? check_pushes(job, all)
                                          : wait_for_news(job, all, next.until_ms)))
            return false;
        if (is_ours) {
            *index = next.index;
            return begin_computing(job, all, next.index);
        }
        say_if_long(job, all, since_ms);
    }
    return true;
}
