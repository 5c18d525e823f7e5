/* Takes back the records of an earlier core, in their order.
 *
 * A restored push goes the way of a new one from its commit on. So the last final push closes its
 * round, and a quorum starts its grace.
 *
 * If the store has copies of the bodies, each early fold is repeated, and only the same nodes get
 * accumulators. So the records need the memory that they needed then. With other stores, folds wait
 * for the first step.
 *
 * A token can leave hours of such folds on a disk. So after core_defer_folds():
 * 1. Large bodies stay in the file of the store, and need no staging. So early folds are not
 *    repeated, unless the small bodies exceed the whole staging.
 * 2. A round that was closed stays closing, and its pulls wait. The steps close it without a
 *    record.
 * 3. The first fold of a round checks the hashes of its bodies. If one is wrong, the job is
 *    deleted. */
#include <inttypes.h>

#include "base/mapping.h"
#include "core/batch.h"
#include "core/state.h"

static const struct scope all_jobs = {.n = 0}; /* what an earlier core had is never refused */

static enum code no_memory(struct error *error)
{
    return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
}

static enum code contradiction(struct error *error, const char *why)
{
    return error_set(error, CODE_INTERNAL, "%s", why);
}

/* Returns where the restored part is or belongs, in a digital search tree (Knuth 6.3). Each bit of
 * the id chooses a branch, so no choice of ids makes the tree deeper than they have bits. */
static struct part **place_of_part(struct core *core, uint64_t id)
{
    struct part **place = &core->restored_parts;
    for (uint64_t bits = id; *place != NULL && (*place)->id != id; bits /= 2)
        place = &(*place)->by_id[bits % 2];
    return place;
}

/* The budgets may be smaller than those of the earlier core. */
static enum code restore_part(struct core *core, const struct record *record, uint64_t now_ms,
                              struct error *error)
{
    const struct job *job = core_find_job(core, record->spec->job);
    struct part *part;
    if (*place_of_part(core, record->part) != NULL ||
        (job != NULL && job_find_part(job, record->spec->name) != NULL))
        return contradiction(error, "the job exists already");
    if (record->scope_bytes > strlen(record->spec->job) + 1)
        return contradiction(error, "the token of the job is for another job");
    enum code code = part_create(record->spec, UINT64_MAX, &part, error);
    if (code != CODE_OK)
        return code;
    part->small_sums = record->scope_bytes > 0 ? share_small_sums(core, part) : 0;
    code = parts_add(core, record->spec->job, part, record->part, record->round, now_ms, error);
    if (code != CODE_OK) {
        part_unref(part);
        return code;
    }
    *place_of_part(core, record->part) = part;
    share_set_owner(core, part->job, record->scope_bytes);
    job_goes_on(part->job, part->helper);
    record_charge_part(core, &all_jobs, part, error);
    return CODE_OK;
}

/* Notes that the body stays in core.bodies and is not checked yet. Returns its address. */
static unsigned char *in_file(const struct core *core, struct round *round, struct push *push,
                              const struct stored_body *stored)
{
    push->without_body = round->reads_file = true;
    push->hash = stored->hash;
    push->unchecked = round->unchecked;
    round->unchecked = push;
    return (unsigned char *)(uintptr_t)core->bodies->mapping->data + stored->offset;
}

static enum code restore_push(struct core *core, const struct record *record, struct round *round,
                              uint64_t now_ms, struct error *error)
{
    const struct key *key = &record->push.key;
    uint32_t n_terms = record->push.n_terms;
    if (round->state != ROUND_OPEN)
        return contradiction(error, "a push follows the end of its round");
    struct push like = {.part = round->part,
                        .round_number = round->number,
                        .worker = key->worker,
                        .sequence = key->sequence,
                        .ignored = key->ignored,
                        .final = key->print.final,
                        .print = key->print};
    for (uint32_t i = 0; i < n_terms; i++)
        if (record->push.terms[i].node >= round->part->tape.size)
            return contradiction(error, "a push has a contribution to a node that does not exist");
    const struct stored_body *stored = core->bodies == NULL ? NULL : record->push.stored;
    if (stored != NULL &&
        (n_terms == 0 || key->print.body_bytes <= PUSH_INLINE_BYTES ||
         !mapping_holds(core->bodies->mapping, stored->offset, key->print.body_bytes)))
        return contradiction(error, "the file 'tensors' cannot have this body");
    if (!round_reserve_keys(round, 1))
        return no_memory(error);
    struct push *push = push_new(&like, n_terms, n_terms == 0 ? 0 : key->print.body_bytes);
    if (push == NULL)
        return no_memory(error);
    for (uint32_t i = 0; i < n_terms; i++) {
        push->terms[i] = record->push.terms[i];
        push->terms[i].push = push;
        push->terms[i].next = NULL;
    }
    record_charge_push(core, &all_jobs, push, error);
    push_restore_staging(core, push,
                         stored == NULL ? record->push.body : in_file(core, round, push, stored));
    if (n_terms > 0)
        parts_restore_results(core, round);
    round_count_push(round, push);
    round_take_push(core, round, push, now_ms);
    schedule_restored(core, round, false, now_ms);
    return CODE_OK;
}

static enum code restore_sums(struct core *core, const struct record *record, struct round *round,
                              uint64_t now_ms, struct error *error)
{
    /* With `carry`, the store has the sums of each round that needs a fold. */
    const bool defers = core->bodies != NULL && !round->part->rules.carry;
    /* A round that found no memory when it was folded again has closed a second time. */
    if (record->sums.fold_again && (round->state == ROUND_CLOSED || round->refolds))
        return CODE_OK;
    if (round->state != ROUND_CLOSING || (round->results != NULL && !record->sums.fold_again))
        return contradiction(error, "the sums of a round come twice, or before its end");
    if (record->sums.fold_again) {
        if (defers)
            round_set_refolds(core, round, now_ms);
        schedule_restored(core, round, !defers, now_ms);
        return CODE_OK;
    }
    if (record->sums.nodes != NULL) {
        if (record->sums.n_nodes != round->part->tape.size ||
            record->sums.bytes != round->part->grads_bytes)
            return contradiction(error, "the sums are those of another job");
        parts_restore_results(core, round);
        round->results = results_restore(core, round->part, record);
        if (round->results == NULL)
            return no_memory(error);
    }
    if (defers) { /* an earlier round may still need its fold, and must close first */
        round_set_refolds(core, round, now_ms);
        round->has_sums = true;
        return CODE_OK;
    }
    round_set_closed(core, round, now_ms);
    if (round->part->rests_bytes == 0) /* else the next round needs the rests first */
        schedule_restored(core, round, false, now_ms);
    return CODE_OK;
}

static enum code restore_rests(struct core *core, const struct record *record, struct round *round,
                               uint64_t now_ms, struct error *error)
{
    if (round->state != ROUND_CLOSED || round->rests != NULL || record->sums.bytes == 0 ||
        record->sums.bytes != round->part->rests_bytes)
        return contradiction(error, "the rests of a round do not belong to its sums");
    round->rests = results_restore(core, round->part, record);
    if (round->rests == NULL)
        return no_memory(error);
    schedule_restored(core, round, false, now_ms);
    return CODE_OK;
}

static enum code restore(struct core *core, const struct record *record, uint64_t now_ms,
                         struct error *error)
{
    if (record->kind == RECORD_PART)
        return restore_part(core, record, now_ms, error);
    struct part *part = *place_of_part(core, record->part);
    if (part == NULL)
        return contradiction(error, "there is no such job");
    if (record->kind == RECORD_ENDED) {
        part->job->ended_ms = part->job->finished_ms = now_ms;
        return CODE_OK;
    }
    struct round *round = round_find(part, record->round);
    const struct round *oldest = list_entry(list_first(&part->rounds), struct round, link);
    if (record->kind == RECORD_PUSH && record->push.key.worker >= part->rules.world_size)
        return contradiction(error, "a push is from a worker that does not exist");
    if (record->kind == RECORD_PUSH)
        job_goes_on(part->job, part->helper);
    if (record->kind == RECORD_PUSH && record->round < oldest->number) {
        if (record->push.n_terms > 0)
            return contradiction(error, "a push of a retired round has contributions");
        /* The push matters only if its worker repeats it. */
        part->retired_pushes[record->push.key.worker] =
            (struct retired_push){.next_round = record->round + 1, .key = record->push.key};
        return CODE_OK;
    }
    if (round == NULL)
        return contradiction(error, "there is no such round");
    if (record->kind == RECORD_PUSH)
        return restore_push(core, record, round, now_ms, error);
    if (record->kind == RECORD_SUMS)
        return restore_sums(core, record, round, now_ms, error);
    if (record->kind == RECORD_RESTS)
        return restore_rests(core, record, round, now_ms, error);
    if (record->kind == RECORD_FOLDS)
        return batch_restore(core, round, record)
                   ? CODE_OK
                   : contradiction(error, "the job cannot have had this early fold");
    part->job->restored = record->keeps;
    list_remove(&part->job->recent);
    list_append(core->restored_jobs.next, &part->job->recent);
    /* The last final push may have closed the round already. */
    if (round->state == ROUND_OPEN && !round_start_closing(core, round, now_ms))
        return no_memory(error);
    return CODE_OK;
}

enum code core_restore(struct core *core, const struct record *record, uint64_t now_ms,
                       struct error *error)
{
    uint64_t overhead_max = core->overhead.bytes_max;
    core->overhead.bytes_max = UINT64_MAX;         /* what an earlier core had is never refused */
    core->staging.freed = core->results.freed = 0; /* else sums would wait for the trash */
    enum code code = restore(core, record, now_ms, error);
    core->overhead.bytes_max = overhead_max;
    do { /* the next body comes with its own memory */
        core->staging.n_freed = core->results.n_freed = 0;
        pool_trim(&core->staging, 0);
    } while (pools_have_paused(core));
    if (core->config.dense != NULL)
        area_reuse(core->config.dense, NULL);
    list_init(&core->records); /* a store has them already */
    if (code != CODE_OK)
        error_prefix(error, "cannot restore job %" PRIu64 ", round %" PRIu64 ": ", record->part,
                     record->round);
    return code;
}

void core_defer_folds(struct core *core, const struct body_file *file)
{
    core->bodies = file;
}

/* Moves the keys to a table without spare room, and checks that they differ. A table that has grown
 * in other steps than that of the earlier core can be twice as large, and exceed the share. */
static enum code fit_keys(struct round *round, struct error *error)
{
    struct keys old = round->keys;
    round->keys = (struct keys){.seed = old.seed};
    enum code code = keys_reserve(&round->keys, old.count) ? CODE_OK : no_memory(error);
    for (uint32_t i = 0; i < old.count && code == CODE_OK; i++) {
        const struct key *was = &old.table[i];
        if (keys_find(&round->keys, was->worker, was->sequence) != NULL) {
            code = contradiction(error, "two pushes of a round have the same key");
        } else {
            struct key *key = keys_insert(&round->keys, was->worker, was->sequence);
            key->print = was->print;
            key->ignored = was->ignored;
        }
    }
    part_discharge(round->part, (old.n_buckets - round->keys.n_buckets) * (uint64_t)KEY_BYTES);
    keys_free(&old);
    return code;
}

/* Lets the tokens keep the memory for tensors that they kept when their last rounds ended. Jobs of
 * one token pass memory to each other without a record. So a record has the total of the token, and
 * one of its jobs gets what they do not use.
 *
 * A token may have given up its memory since, and --memory may be smaller. So newer records come
 * first, a token keeps three quarters at most, and a sixteenth of the memory stays free. */
static void keep_again(struct core *core)
{
    const uint64_t memory = core->config.memory_bytes, max = TENSOR_SHARE_OF(memory);
    const uint64_t unused = core_memory_left(core);
    uint64_t left = left_of(unused, memory / 16);
    list_each (link, &core->restored_jobs) {
        struct job *job = list_entry(link, struct job, recent);
        list_remove(link);
        share_set_owner(core, job, least_of(job->restored.scope_bytes, strlen(job->name) + 1));
        const uint64_t kept =
            least_of(job->restored.token_bytes,
                     job->scope_bytes > 0 ? least_of(max, share_cap(core, memory)) : max);
        const uint64_t uses = job->result_bytes + job->staged_bytes;
        const uint64_t has = job->scope_bytes > 0 ? share_of_token(core, job) : uses;
        if (job->ended_ms != 0 || has > max || unused == 0)
            continue;
        const uint64_t more = least_of(left_of(kept, has), left);
        job->memory_peak = least_of(uses + more, kept);
        job->result_peak = job->restored.result_peak;
        left -= more;
    }
}

enum code core_end_restore(struct core *core, uint64_t newest_part, struct error *error)
{
    if (core->parts_made < newest_part)
        core->parts_made = newest_part;
    keep_again(core);
    list_each (part_link, &core->parts) {
        struct part *part = list_entry(part_link, struct part, link);
        part->restored = true;
        part->restored_round = round_open(part)->number;
        part->restored_pushes = round_open(part)->pushes;
        list_each (link, &part->rounds)
            if (fit_keys(list_entry(link, struct round, link), error) != CODE_OK)
                return error->code;
    }
    return CODE_OK;
}
