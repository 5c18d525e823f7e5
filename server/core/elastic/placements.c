#include "core/elastic/placements.h"

#include "core/elastic/elastic_job.h"
#include "core/rounds/memory.h"
#include "core/state.h"

/* -- Step 1 -- */

static struct server_use *use_find(struct server_uses *uses, uint32_t server_id)
{
    for (size_t i = 0; i < uses->n; i++)
        if (uses->list[i].server_id == server_id)
            return &uses->list[i];
    return NULL;
}

/* Finds the server, or adds it. A full list forgets the one that was listed longest ago. */
static struct server_use *use_need(struct server_uses *uses, struct server_use new_use)
{
    struct server_use *use = use_find(uses, new_use.server_id);
    if (use != NULL)
        return use;
    if (uses->n < LIMIT_SERVERS) {
        use = &uses->list[uses->n++];
    } else {
        use = uses->list;
        for (size_t i = 1; i < uses->n; i++)
            use = uses->list[i].listed_ms < use->listed_ms ? &uses->list[i] : use;
    }
    *use = new_use;
    return use;
}

static bool claim_lists(const struct claim_offer *claim, uint32_t server_id)
{
    for (size_t i = 0; i < claim->n_servers; i++)
        if (claim->servers[i] == server_id)
            return true;
    return false;
}

/* A server that comes later waits like one that has failed: it may have lost its disk, and may do
 * so again. And the other workers have not told yet whether they reach it. */
void placement_note_claim(struct elastic_job *elastic, const struct claim_offer *claim,
                          uint64_t now_ms)
{
    struct server_uses *uses = &elastic->server_uses;
    const struct part *means = elastic_job_gradients(elastic);
    /* After one step, the server would be back before the worker can claim again. */
    const uint64_t later_step = most(claim->step, elastic_job_steps_done(elastic)) +
                                most(elastic->spec.checkpoint_every, 2);
    for (size_t i = 0; means != NULL && i < means->placement.n_servers; i++)
        use_need(uses, (struct server_use){means->placement.servers[i], 0, now_ms});
    const uint64_t from_step = uses->n == 0 && means == NULL ? 0 : later_step;
    for (size_t i = 0; i < claim->n_servers; i++)
        use_need(uses, (struct server_use){claim->servers[i], from_step, 0})->listed_ms = now_ms;
    for (struct server_use *use = uses->list; use < uses->list + uses->n; use++)
        use->from_step =
            claim_lists(claim, use->server_id) ? least(use->from_step, later_step) : later_step;
}

void placement_begin(struct elastic_job *elastic, const struct placement *placement)
{
    for (size_t i = 0; i < placement->n_servers; i++) {
        struct server_use *use = use_find(&elastic->server_uses, placement->servers[i]);
        if (use != NULL)
            use->from_step = 0;
    }
}

size_t placement_excluded(const struct elastic_job *elastic, uint32_t to[static LIMIT_SERVERS])
{
    const struct server_uses *uses = &elastic->server_uses;
    size_t n = 0;
    for (size_t i = 0; i < uses->n; i++)
        if (uses->list[i].from_step > elastic_job_steps_done(elastic))
            to[n++] = uses->list[i].server_id;
    return n;
}

/* -- Step 2 -- */

const struct part *placement_find(const struct job *job, uint64_t id)
{
    list_each (link, &job->parts) {
        const struct part *part = list_entry(link, struct part, of_job);
        if (part->placement.id == id && id != 0)
            return part;
    }
    return NULL;
}
