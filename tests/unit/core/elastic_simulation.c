#include "elastic_simulation.h"

#include <inttypes.h>

#include "base/body_hash.h"
#include "core/elastic/elastic_job.h"
#include "core/elastic/placements.h"
#include "core/rounds/partial_sums.h"
#include "fixture.h"

enum {
    ELEMENTS = 4,
    LOSS = SIM_CHUNKS, /* each chunk has one gradient, and the last one also has the loss */
    PIECES = 5,
    PIECE_WORDS_MAX = 2048,
    UPDATE_MS = 2,
    WAIT_MS = 1000,
    PRESENCE_MS = 2000,
    TIME_MAX_MS = 600 * 1000
};

static const uint64_t gradient_shape[] = {ELEMENTS};

#define require(sim, condition)                                                                  \
    do {                                                                                         \
        if (!(condition))                                                                        \
            fail_msg("seed %" PRIu64 ", %" PRIu64 " ms: not %s", (sim)->seed, (sim)->rig.now_ms, \
                     #condition);                                                                \
    } while (0)

static void require_ok(const struct elastic_sim *sim, const struct error *error)
{
    if (error->code != CODE_OK)
        fail_msg("seed %" PRIu64 ", %" PRIu64 " ms: %s: %s", sim->seed, sim->rig.now_ms,
                 code_name(error->code), error->message);
}

static const struct elastic_job *training_of(const struct elastic_sim *sim)
{
    return core_find_job(sim->rig.core, "job")->elastic;
}

/* -- The data. All values are small integers, so their sums in a double are exact. -- */

static uint32_t weight_of(uint64_t step, uint32_t microbatch, uint32_t node)
{
    if (node == LOSS && microbatch % 2 == 1)
        return 0;
    return microbatch == 0 ? 3 : (uint32_t)(step + 7 * microbatch) % 5;
}

static double value_of(uint64_t step, uint32_t microbatch, uint32_t node, unsigned element)
{
    struct random r = random_seeded(step << 24 | microbatch << 8 | node << 4 | element);
    return random_from(&r, -1000, 1000);
}

static uint32_t share_weight(uint64_t step, struct assignment assignment, uint32_t node)
{
    uint32_t weight = 0;
    for (uint32_t m = assignment.first; m < assignment.first + assignment.microbatches; m++)
        weight += weight_of(step, m, node);
    return weight;
}

static double share_sum(uint64_t step, struct assignment assignment, uint32_t node,
                        unsigned element)
{
    double sum = 0;
    for (uint32_t m = assignment.first; m < assignment.first + assignment.microbatches; m++)
        sum += weight_of(step, m, node) * value_of(step, m, node, element);
    return sum;
}

/* Pieces 0 and 1 are equal and never change, blob 2 changes seldom, and the others always. */
static struct blob_name make_piece(uint64_t step, uint32_t index, uint32_t *words)
{
    const uint32_t n = index % 2 == 0 && index > 0 ? PIECE_WORDS_MAX : 3;
    const uint64_t version = index < 2 ? 0 : index + 8 * (index == 2 ? step / 4 : step);
    for (uint32_t i = 0; i < n; i++)
        words[i] = (uint32_t)version + i;
    return (struct blob_name){body_hash(words, 0, 4 * n), version, 4 * n};
}

/* -- Requests and replies -- */

static void on_action(struct rig *rig, const struct action *action)
{
    struct elastic_sim *sim = (struct elastic_sim *)rig;
    if (action == NULL || action->kind != ACTION_REPLY)
        return;
    const struct reply *reply = action->reply;
    struct elastic_worker *w = &sim->workers[(reply->peer - rig->peers) % SIM_WORKERS];
    const struct sim_mail mail = {true, reply->error, reply->claim, 0};
    if (reply->request == EVENT_PUSH) {
        w->verdict = mail;
    } else if (reply->request == EVENT_CLAIM && reply->request_id == w->claim_id) {
        require(sim, !w->order.has_come);
        w->order = mail;
        if (reply->error.code == CODE_OK)
            w->order.placement = training_of(sim)->placement.id;
    } else if (reply->request == EVENT_CLAIM) {
        require(sim, reply->claim.order == ORDER_CONTINUE);
    } else if (reply->request == EVENT_SAVE && reply->error.code == CODE_OK) {
        const struct checkpoints *all = &reply->part->elastic->checkpoints;
        sim->n_missing = all->n_missing;
        memcpy(sim->missing, all->missing, all->n_missing * sizeof *all->missing);
    } else if (reply->request == EVENT_PULL && reply->pull != NULL && reply->pull->blob != NULL) {
        struct gradient blob;
        pull_gradient(reply->pull, 0, &blob);
        sim->pulled.bytes = (uint32_t)blob.node->bytes;
        sim->pulled.hash = body_hash(blob.data, 0, blob.node->bytes);
    }
}

static const struct rig_reply *reply_of(struct rig *rig, enum event_kind request)
{
    size_t i = rig->n_replies;
    while (rig->replies[--i].request != request)
        must(i > 0);
    return &rig->replies[i];
}

static void check_mean(struct elastic_sim *sim, uint64_t step)
{
    const struct assignment all = {0, sim->microbatches};
    rig_forget(&sim->rig);
    rig_pull(&sim->rig, 0, &(struct pull_offer){.job = "job", .has_round = true, .round = step});
    const struct rig_reply *reply = reply_of(&sim->rig, EVENT_PULL);
    require_ok(sim, &reply->error);
    float means[SIM_CHUNKS][ELEMENTS];
    for (uint32_t node = 0; node < SIM_CHUNKS; node++)
        for (unsigned i = 0; i < ELEMENTS; i++)
            means[node][i] = (float)(share_sum(step, all, node, i) / share_weight(step, all, node));
    const double loss = share_sum(step, all, LOSS, 0) / share_weight(step, all, LOSS);
    require(sim, memcmp(reply->sums, means, sizeof means) == 0);
    require(sim, memcmp(reply->sums + sizeof means, &loss, sizeof loss) == 0);
    require(sim, reply->weights[0] == share_weight(step, all, 0));
}

static void check_what_a_new_worker_needs(struct elastic_sim *sim)
{
    const struct checkpoint *current = &training_of(sim)->checkpoints.current;
    uint32_t words[PIECE_WORDS_MAX];
    if (current->blobs == NULL) {
        require(sim, elastic_job_steps_done(training_of(sim)) == 0);
        return;
    }
    require(sim, current->n_blobs == PIECES && current->hash == current->step + 1);
    for (uint32_t i = 0; i < PIECES; i++) {
        const struct blob_name name = make_piece(current->step, i, words);
        require(sim, current->blobs[i]->name.hash == name.hash);
        rig_forget(&sim->rig);
        rig_pull(&sim->rig, 0, &(struct pull_offer){.job = "job", .has_blob = true, .blob = name});
        require_ok(sim, &reply_of(&sim->rig, EVENT_PULL)->error);
        require(sim, sim->pulled.hash == name.hash && sim->pulled.bytes == name.bytes);
    }
    if (!placement_continues_checkpoint(training_of(sim)))
        return;
    for (uint64_t step = current->step; step < elastic_job_steps_done(training_of(sim)); step++)
        check_mean(sim, step);
}

/* -- A worker sends -- */

static void append_send(struct elastic_sim *sim, struct elastic_worker *w, struct sim_send send)
{
    require(sim, w->n_sends < SIM_SENDS_MAX);
    if (w->n_sends == 0)
        w->sending_since_ms = sim->rig.now_ms;
    w->sends[w->n_sends++] = send;
}

/* Removes the sends of an assignment, or all blobs for an empty assignment. A push that has begun
 * stays. */
static void remove_sends(struct elastic_worker *w, struct assignment assignment)
{
    unsigned n = w->has_offered;
    for (unsigned i = n; i < w->n_sends; i++)
        if (!assignments_equal(w->sends[i].assignment, assignment))
            w->sends[n++] = w->sends[i];
    w->n_sends = n;
}

struct sim_push {
    struct push_offer offer;
    struct contribution tensors[3];
    uint64_t words;
    uint32_t body[PIECE_WORDS_MAX];
};

static void append_term(struct sim_push *push, uint32_t node, const void *data, size_t bytes)
{
    push->tensors[push->offer.n_contributions++] =
        (struct contribution){.node = node,
                              .dtype = node == LOSS ? DTYPE_F64 : DTYPE_F32,
                              .shape = gradient_shape,
                              .ndim = node != LOSS};
    memcpy((char *)push->body + push->offer.body_bytes, data, bytes);
    push->offer.body_bytes += bytes;
}

/* One micro-batch travels as it is, with its weight. A sum of several has two terms. */
static void make_chunk_push(struct sim_send send, struct sim_push *push)
{
    struct push_offer *offer = &push->offer;
    offer->has_round = offer->has_partial_sum = true;
    offer->part = "";
    offer->round = send.step;
    offer->worker = send.assignment.first;
    offer->sequence = partial_sum_sequence(send.assignment.microbatches, send.index);
    offer->partial =
        (struct partial_sum){.weight = share_weight(send.step, send.assignment, 0),
                             .loss_weight = share_weight(send.step, send.assignment, LOSS)};
    if (offer->partial.weight == 0)
        return;
    const bool is_raw = send.assignment.microbatches == 1;
    offer->weight = is_raw ? offer->partial.weight : 1;
    float terms[2][ELEMENTS];
    for (unsigned i = 0; i < ELEMENTS; i++) {
        terms[1][i] = is_raw ? 0 : 0.25F;
        terms[0][i] =
            (float)(share_sum(send.step, send.assignment, send.index, i) / offer->weight) -
            terms[1][i];
    }
    for (int term = 0; term < (is_raw ? 1 : 2); term++)
        append_term(push, send.index, terms[term], sizeof terms[term]);
    const double loss = share_sum(send.step, send.assignment, LOSS, 0) / offer->weight;
    if (send.index == SIM_CHUNKS - 1 && offer->partial.loss_weight > 0)
        append_term(push, LOSS, &loss, sizeof loss);
}

static void make_push(struct sim_send send, struct sim_push *push)
{
    push->offer = (struct push_offer){.job = "job", .weight = 1, .contributions = push->tensors};
    if (send.assignment.microbatches > 0) {
        make_chunk_push(send, push);
        return;
    }
    push->offer.part = CHECKPOINT_PART;
    push->offer.has_blob = true;
    push->offer.blob = make_piece(send.step, send.index, push->body);
    push->offer.body_bytes = push->offer.blob.bytes;
    push->offer.n_contributions = 1;
    push->words = push->offer.blob.bytes / 4;
    push->tensors[0] = (struct contribution){.dtype = DTYPE_I32, .shape = &push->words, .ndim = 1};
}

static bool is_obsolete(const struct elastic_sim *sim, struct sim_send send)
{
    return send.assignment.microbatches > 0 && send.placement != training_of(sim)->placement.id;
}

static void end_send(struct elastic_sim *sim, struct elastic_worker *w)
{
    const struct sim_send send = w->sends[0];
    const enum code code = w->verdict.error.code;
    memmove(w->sends, w->sends + 1, --w->n_sends * sizeof send);
    w->has_offered = false;
    if (code == CODE_ALREADY_EXISTS || code == CODE_STALE_ROUND ||
        (code != CODE_OK && is_obsolete(sim, send)))
        remove_sends(w, send.assignment);
    else
        require_ok(sim, &w->verdict.error);
    const bool ends_share = send.assignment.microbatches > 0 && send.index == SIM_CHUNKS - 1;
    if (ends_share && code == CODE_OK)
        w->known_push_ms = (uint32_t)(sim->rig.now_ms - w->share_since_ms);
    if ((ends_share || w->n_sends == 0) && !w->order.has_come)
        w->claim_id = 0; /* a new claim replaces the one that waits */
}

/* link_part: the part of the link that the worker has in this millisecond. */
static void run_sender(struct elastic_sim *sim, int i, double link_part)
{
    struct elastic_worker *w = &sim->workers[i];
    struct sim_push push;
    const int peer = SIM_WORKERS + i;
    rig_forget(&sim->rig);
    if (w->n_sends == 0)
        return;
    if (!w->has_offered) {
        w->has_offered = true;
        w->verdict.has_come = false;
        w->sent_ms = 0;
        if (w->sends[0].index == 0)
            w->share_since_ms = sim->rig.now_ms;
        make_push(w->sends[0], &push);
        rig_offer(&sim->rig, peer, &push.offer);
    }
    w->sent_ms += link_part;
    if (w->sent_ms < w->chunk_ms)
        return;
    if (sim->rig.peers[peer].intake.state == INTAKE_GRANTED) {
        make_push(w->sends[0], &push);
        rig_body(&sim->rig, peer, push.body);
    }
    if (w->verdict.has_come)
        end_send(sim, w);
}

/* -- A worker claims and computes -- */

static void send_claim(struct elastic_sim *sim, int i)
{
    struct elastic_worker *w = &sim->workers[i];
    struct assignment assignments[SIM_SENDS_MAX + 1];
    const bool computes = w->assignment.microbatches > 0, sends = w->n_sends > 0;
    const uint32_t left = w->assignment.first + w->assignment.microbatches - w->computing;
    struct claim_offer claim = {
        .job = "job",
        .name = "worker",
        .step = w->step,
        .lineage = w->lineage,
        .placing.placement = w->placement,
        .want = (int)(computes ? WANT_NOTHING : w->want),
        .state = {.is_known = w->has_hash, .hash = w->step + 1},
        .times.presence_ms = PRESENCE_MS,
        .checkpoint_every = sim->checkpoint_every,
        .saves.save_ms = w->has_unreported_save ? w->save_ms : 0,
        .placing.mean_bytes = sim->mean_bytes,
        .placing.cache_bytes = UINT32_MAX,
        .times.wait_ms = sends ? 20 + w->known_push_ms / 4 : WAIT_MS,
        .progress.planned_steps = SIM_STEPS,
        .progress.assignments = assignments,
        .progress.is_computing = computes,
        .progress.computing = w->computing,
        .times.microbatch_us = UINT64_C(1000) * w->known_microbatch_ms,
        .times.push_ms = w->known_push_ms,
        .times.busy_ms = computes ? left * w->known_microbatch_ms : UPDATE_MS,
        .times.quiet_ms = computes ? w->known_microbatch_ms : UPDATE_MS,
        .times.sending_ms = sends ? (uint32_t)(sim->rig.now_ms - w->sending_since_ms) + 1 : 0,
        .times.backlog_ms = w->n_sends * w->known_push_ms / SIM_CHUNKS};
    for (const struct sim_send *s = w->sends; s < w->sends + w->n_sends; s++)
        if (s->step == w->step && s->assignment.microbatches > 0 && s->index == SIM_CHUNKS - 1)
            assignments[claim.progress.n_assignments++] = s->assignment;
    if (computes)
        assignments[claim.progress.n_assignments++] = w->assignment;
    if (claim.progress.n_assignments >
        LIMIT_HELD_ASSIGNMENTS) { /* the server has dropped the oldest ones */
        claim.progress.assignments += claim.progress.n_assignments - LIMIT_HELD_ASSIGNMENTS;
        claim.progress.n_assignments = LIMIT_HELD_ASSIGNMENTS;
    }
    w->has_unreported_save = false;
    w->claim_id = ++sim->rig.next_id;
    rig_forget(&sim->rig);
    rig_step(&sim->rig, (struct event){.kind = EVENT_CLAIM,
                                       .peer = &sim->rig.peers[i],
                                       .request_id = w->claim_id,
                                       .claim = &claim});
}

static void save_checkpoint(struct elastic_sim *sim, int i)
{
    struct elastic_worker *w = &sim->workers[i];
    struct blob_name names[PIECES];
    uint32_t words[PIECE_WORDS_MAX];
    for (uint32_t index = 0; index < PIECES; index++)
        names[index] = make_piece(w->step, index, words);
    const struct save_offer save = {"job", w->step, w->step + 1, names, PIECES, NULL};
    rig_forget(&sim->rig);
    rig_step(&sim->rig,
             (struct event){.kind = EVENT_SAVE, .peer = &sim->rig.peers[i], .save = &save});
    const struct error *error = &reply_of(&sim->rig, EVENT_SAVE)->error;
    if (error->code == CODE_STALE_ROUND) /* the order has lapsed */
        return;
    require_ok(sim, error);
    require(sim, sim->n_missing <= (w->step == 0 ? PIECES - 1 : PIECES - 2));
    remove_sends(w, (struct assignment){0, 0});
    w->has_unreported_save = true;
    for (size_t k = 0; k < sim->n_missing; k++)
        append_send(sim, w, (struct sim_send){.step = w->step, .index = sim->missing[k]});
}

static void begin_share(struct elastic_sim *sim, struct elastic_worker *w,
                        struct assignment assignment)
{
    require(sim, assignment.microbatches > 0 &&
                     assignment.first + assignment.microbatches <= sim->microbatches);
    if (w->n_sends > SIM_SENDS_MAX / 2) /* the server ignores shares that are of no use any more */
        return;
    if (sim->wrong_plan_one_in > 0 && random_one_in(&sim->random, sim->wrong_plan_one_in)) {
        assignment.first = (uint32_t)random_below(&sim->random, sim->microbatches);
        assignment.microbatches =
            1 + (uint32_t)random_below(&sim->random, sim->microbatches - assignment.first);
    }
    sim->n_assigned++;
    w->assignment = assignment;
    w->computing = assignment.first;
    w->busy_until_ms = sim->rig.now_ms + w->microbatch_ms;
}

static void create_means(struct elastic_sim *sim)
{
    const struct elastic_job *elastic = training_of(sim);
    static const uint32_t chunks[SIM_CHUNKS] = {1, 1, 2};
    static const struct node_spec nodes[] = {
        {"a", DTYPE_F32, gradient_shape, 1, .requires_grad = true},
        {"b", DTYPE_F32, gradient_shape, 1, .requires_grad = true},
        {"c", DTYPE_F32, gradient_shape, 1, .requires_grad = true},
        {"loss", DTYPE_F64, gradient_shape, 0, .requires_grad = true, .is_loss = true}};
    struct part_spec means = {.job = "job",
                              .name = "",
                              .is_elastic = true,
                              .nodes = nodes,
                              .n_nodes = LOSS + 1,
                              .rules = rig_rules(sim->microbatches),
                              .chunks = chunks,
                              .n_chunks = SIM_CHUNKS};
    means.rules.reduction = REDUCTION_MEAN;
    means.rules.retain_rounds = sim->checkpoint_every + 1;
    means.placement = (struct placement){.id = elastic->placement.id,
                                         .run = elastic->part->uid,
                                         .first_step = elastic->placement.base.step};
    rig_forget(&sim->rig);
    rig_create(&sim->rig, 0, &means);
    require_ok(sim, &reply_of(&sim->rig, EVENT_CREATE_JOB)->error);
    sim->steps_done = means.placement.first_step;
}

static void drop_work(struct elastic_worker *w, enum want next)
{
    w->assignment = (struct assignment){0, 0};
    w->n_sends = w->has_offered;
    w->has_hash = false;
    w->want = next;
}

static void move_to(struct elastic_sim *sim, struct elastic_worker *w, struct state_position to)
{
    require(sim, to.step >= w->step);
    w->step = to.step;
    w->lineage = to.lineage;
    w->busy_until_ms = sim->rig.now_ms + UPDATE_MS;
    drop_work(w, to.step == SIM_STEPS ? WANT_RESULT : WANT_STEP);
}

static void start_step(struct elastic_sim *sim, struct elastic_worker *w)
{
    w->placement = w->order.placement;
    w->want = WANT_WORK;
    if (elastic_job_gradients(training_of(sim)) == NULL)
        create_means(sim);
}

static void end_step(struct elastic_sim *sim, int i)
{
    struct elastic_worker *w = &sim->workers[i];
    if (w->want == WANT_RESULT) {
        require(sim, sim_is_finished(sim));
        sim_kill(sim, i);
    } else if (w->want == WANT_BEGIN) {
        w->want = WANT_STEP;
    } else if (placement_continues(training_of(sim),
                                   (struct state_position){w->step, w->lineage})) {
        w->has_reported[w->step] = w->order.claim.is_reporter;
        move_to(sim, w, (struct state_position){w->step + 1, w->placement});
    } else { /* the mean is gone */
        drop_work(w, WANT_RESUME);
    }
}

static void follow_order(struct elastic_sim *sim, int i)
{
    struct elastic_worker *w = &sim->workers[i];
    const struct claim_answer answer = w->order.claim;
    const struct checkpoint *current = &training_of(sim)->checkpoints.current;
    w->order.has_come = false;
    w->claim_id = 0;
    if (w->order.error.code == CODE_NOT_FOUND && w->want == WANT_WORK) {
        drop_work(w, WANT_RESUME);
        return;
    }
    require_ok(sim, &w->order.error);
    if (answer.order == ORDER_HASH)
        w->has_hash = true;
    else if (answer.order == ORDER_LOAD)
        move_to(sim, w, (struct state_position){current->step, current->lineage});
    else if (answer.order == ORDER_START)
        start_step(sim, w);
    else if (answer.order == ORDER_COMPUTE)
        begin_share(sim, w, answer.assignment);
    else if (answer.order == ORDER_SAVE)
        save_checkpoint(sim, i);
    else if (answer.order == ORDER_DONE)
        end_step(sim, i);
    else if (answer.order == ORDER_DROP)
        w->assignment = (struct assignment){0, 0};
    else if (w->assignment.microbatches > 0)
        w->busy_until_ms = sim->rig.now_ms + w->microbatch_ms;
}

static void end_microbatch(struct elastic_sim *sim, struct elastic_worker *w)
{
    w->computed++;
    w->known_microbatch_ms = w->microbatch_ms;
    if (++w->computing < w->assignment.first + w->assignment.microbatches)
        return;
    for (uint32_t chunk = 0; chunk < SIM_CHUNKS; chunk++)
        append_send(sim, w, (struct sim_send){w->step, w->assignment, chunk, w->placement});
    w->assignment = (struct assignment){0, 0};
}

static void run_worker(struct elastic_sim *sim, int i)
{
    struct elastic_worker *w = &sim->workers[i];
    const bool is_saving = w->n_sends > 0 && w->sends[w->n_sends - 1].assignment.microbatches == 0;
    if (w->claim_id == 0 && !is_saving && sim->rig.now_ms >= w->busy_until_ms) {
        if (w->assignment.microbatches > 0)
            end_microbatch(sim, w);
        send_claim(sim, i);
    }
    if (w->order.has_come)
        follow_order(sim, i);
}

/* -- The job -- */

static bool is_running(const struct elastic_sim *sim, const struct elastic_worker *w)
{
    return w->is_alive && sim->rig.now_ms >= w->frozen_until_ms;
}

void sim_tick(struct elastic_sim *sim)
{
    struct rig *rig = &sim->rig;
    unsigned n_senders = 0;
    require(sim, ++rig->now_ms < TIME_MAX_MS);
    rig_forget(rig);
    if (rig->wake_at_ms <= rig->now_ms)
        rig_advance(rig, 0);
    if (random_one_in(&sim->random, 2))
        rig_run_fold(rig);
    for (int i = 0; i < SIM_WORKERS; i++)
        n_senders += is_running(sim, &sim->workers[i]) && sim->workers[i].n_sends > 0;
    for (int i = 0; i < SIM_WORKERS; i++) {
        if (!is_running(sim, &sim->workers[i]))
            continue;
        run_sender(sim, i, sim->shares_link && n_senders > 1 ? 1.0 / n_senders : 1);
        run_worker(sim, i);
    }
    while (elastic_job_gradients(training_of(sim)) != NULL &&
           sim->steps_done < elastic_job_steps_done(training_of(sim))) {
        check_mean(sim, sim->steps_done);
        check_what_a_new_worker_needs(sim);
        sim->done_ms[sim->steps_done++] = rig->now_ms;
    }
}

bool sim_is_finished(const struct elastic_sim *sim)
{
    const struct elastic_job *elastic = training_of(sim);
    return elastic->checkpoints.current.step == SIM_STEPS && elastic_job_is_finished(elastic);
}

void sim_join(struct elastic_sim *sim, int worker, uint32_t microbatch_ms, uint32_t chunk_ms)
{
    const struct checkpoint *current = &training_of(sim)->checkpoints.current;
    check_what_a_new_worker_needs(sim);
    sim->workers[worker] =
        (struct elastic_worker){.microbatch_ms = microbatch_ms,
                                .chunk_ms = chunk_ms,
                                .is_alive = true,
                                .want = current->blobs == NULL ? WANT_BEGIN : WANT_STATE};
}

/* The worker sends its push again, but gives up a checkpoint. */
static void forget_connections(struct elastic_worker *w)
{
    w->claim_id = 0;
    w->order.has_come = w->has_offered = false;
    remove_sends(w, (struct assignment){0, 0});
}

void sim_reconnect(struct elastic_sim *sim, int worker)
{
    rig_forget(&sim->rig);
    rig_lose(&sim->rig, worker);
    rig_lose(&sim->rig, SIM_WORKERS + worker);
    forget_connections(&sim->workers[worker]);
}

void sim_kill(struct elastic_sim *sim, int worker)
{
    sim_reconnect(sim, worker);
    sim->workers[worker].is_alive = false;
}

static void create_job(struct elastic_sim *sim)
{
    const struct part_spec elastic = {
        .job = "job",
        .name = CHECKPOINT_PART,
        .is_elastic = true,
        .internal = true,
        .rules = rig_rules(1),
        .has_elastic_spec = true,
        .elastic_spec = {.microbatches = sim->microbatches, .settings = ""}};
    rig_create(&sim->rig, 0, &elastic);
    require_ok(sim, &rig_last(&sim->rig)->error);
}

void sim_restart_server(struct elastic_sim *sim)
{
    const uint64_t step = training_of(sim)->checkpoints.current.step;
    const uint64_t planned_steps = training_of(sim)->planned_steps;
    const bool holds_folds = sim->rig.hold_folds;
    const bool has_begun = training_of(sim)->checkpoints.current.blobs != NULL;
    struct error error = {.code = CODE_OK};
    rig_kill(&sim->rig);
    sim->config.uid_seed = random_below(&sim->random, UINT64_MAX / 2);
    if (rig_revive(&sim->rig, &sim->config, &error) != CODE_OK)
        require_ok(sim, &error);
    rig_forget(&sim->rig);
    sim->rig.hold_folds = holds_folds;
    rig_advance(&sim->rig, 0);
    for (int i = 0; i < SIM_WORKERS; i++)
        forget_connections(&sim->workers[i]);
    require(sim, (core_find_job(sim->rig.core, "job") != NULL) == has_begun);
    create_job(sim);
    if (!has_begun)
        return;
    require(sim, training_of(sim)->checkpoints.current.step == step);
    require(sim, training_of(sim)->planned_steps == planned_steps);
    require(sim, elastic_job_steps_done(training_of(sim)) == step);
    check_what_a_new_worker_needs(sim);
}

void sim_begin(struct elastic_sim *sim, uint64_t seed, uint32_t microbatches,
               uint32_t checkpoint_every)
{
    *sim = (struct elastic_sim){.config = rig_config(),
                                .seed = seed,
                                .random = random_seeded(seed),
                                .microbatches = microbatches,
                                .checkpoint_every = checkpoint_every};
    sim->config.records = true;
    sim->config.backlog_bytes_min = seed % 2; /* 1: the core folds early */
    assert_true(rig_init(&sim->rig, &sim->config));
    sim->rig.now_ms = 1;
    sim->rig.watch = on_action;
    create_job(sim);
}

void sim_end(struct elastic_sim *sim)
{
    struct core_stats stats;
    check_what_a_new_worker_needs(sim);
    require(sim, training_of(sim)->checkpoints.n_table == PIECES - 1);
    sim->rig.hold_folds = false;
    rig_delete(&sim->rig, 0, "job");
    for (int i = 0; i < SIM_WORKERS; i++)
        sim_kill(sim, i);
    core_stats(sim->rig.core, &stats);
    require(sim, stats.memory_used == 0 && stats.staging_used == 0 && stats.results_used == 0);
    rig_free(&sim->rig);
}
