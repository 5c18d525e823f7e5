/* The pushes that bring the blobs of a checkpoint: see core/elastic/checkpoint.h.
 *
 * Such a push gets its staging like any other, and keeps it until a store has the body in its
 * file, or else as long as its blob stays. */
#include "core/requests/checkpoint_push.h"

#include <inttypes.h>

#include "core/elastic/checkpoint.h"
#include "core/elastic/elastic_job.h"
#include "core/requests/intake.h"
#include "core/requests/reply.h"
#include "core/rounds/body.h"
#include "core/rounds/pushes.h"
#include "core/rounds/recording.h"
#include "core/rounds/sources.h"
#include "core/state.h"

static enum code refuse_unlisted(struct error *error)
{
    return error_set(error, CODE_STALE_ROUND, "no checkpoint lists it");
}

enum code blob_push_check(const struct push_offer *offer, struct push *probe, bool *is_stored,
                          struct error *error)
{
    const struct contribution *tensor = offer->contributions;
    const bool is_one_tensor = offer->n_contributions == 1 && tensor->dtype == DTYPE_I32 &&
                               contribution_bytes(tensor) == offer->blob.bytes;
    const bool has_fields_of_round = offer->final || offer->any_round || offer->n_scalars > 0;
    if (!is_one_tensor || has_fields_of_round)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a blob is one tensor of i32 with %" PRIu32
                         " bytes, without `final`, `any_round` and scalars",
                         offer->blob.bytes);
    const struct blob *blob = blob_find(&probe->part->elastic->checkpoints, offer->blob);
    if (blob == NULL)
        return refuse_unlisted(error);
    *is_stored = !blob->is_missing;
    probe->n_terms = 1;
    probe->digest = (struct request_digest){.contributions = {offer->blob.hash, offer->blob.check},
                                            .body_bytes = offer->blob.bytes,
                                            .weight = 1};
    return CODE_OK;
}

static enum code check_blob_body(const struct core *core, const struct intake *intake,
                                 const struct blob *blob, struct error *error)
{
    if (blob == NULL)
        return refuse_unlisted(error);
    if (intake->check.not_stored)
        return record_refuse(error);
    if (body_digest(&intake->check, intake->push) != blob->name.hash)
        return error_set(error, CODE_CHECKSUM_MISMATCH, "its bytes do not match its hash");
    return record_check_room(core, intake->push->part, error);
}

static void commit_blob(struct core *core, struct peer *peer, struct blob *blob, struct push *push)
{
    struct elastic_job *elastic = push->part->elastic;
    sources_free(push->sources);
    push->sources = NULL;
    blob_store(core, blob, push, peer->intake.stored);
    record_add(core, push->part, &peer->intake.record,
               (struct record){.kind = RECORD_BLOB,
                               .round = blob->serial,
                               .push = {.key.digest = push->digest,
                                        .terms = push->terms,
                                        .n_terms = 1,
                                        .body = push->body,
                                        .stored = peer->intake.stored}});
    core->stats.pushes_accepted++;
    core->stats.accepted_bytes += push->body_bytes;
    if (checkpoints_can_commit(&elastic->checkpoints))
        elastic_job_wake(core, elastic);
}

void blob_push_complete(struct core *core, struct update *update, struct peer *peer)
{
    struct push *push = peer->intake.push;
    struct blob *blob = blob_find(&push->part->elastic->checkpoints, push_blob_name(push));
    struct reply *reply = reply_to_push(peer, push);
    /* While the body arrived, another worker may have uploaded the same blob. */
    const bool is_stored = blob != NULL && !blob->is_missing;
    bool counts = false;
    if (!is_stored)
        counts = check_blob_body(core, &peer->intake, blob, &reply->error) == CODE_OK;
    intake_take(core, peer);
    if (counts) {
        commit_blob(core, peer, blob, push);
        reply->verdict = VERDICT_ACCEPTED;
        reply_send(core, update, &peer->intake.action, reply);
        return;
    }
    const struct idempotency_key key = {.ignored = 0};
    reply_not_counted(core, update, reply, 0, 0, is_stored ? &key : NULL);
    push_end(core, push);
}
