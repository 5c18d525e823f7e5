#include "core/elastic/presence.h"

#include "core/rounds/memory.h"

void presence_renew(struct elastic_job *elastic, struct presence *presence, uint32_t valid_ms,
                    uint64_t now_ms)
{
    if (presence->elastic != elastic) {
        presence_end(presence);
        presence->elastic = elastic;
        list_append(&elastic->users, &presence->link);
    }
    presence->seen_ms = now_ms;
    presence->valid_ms = (uint32_t)least(valid_ms, LIMIT_TIME_MS);
}

void presence_end(struct presence *presence)
{
    if (presence->elastic != NULL)
        list_remove(&presence->link);
    *presence = (struct presence){.elastic = NULL};
}

void presence_end_all(struct elastic_job *elastic)
{
    list_each (link, &elastic->users)
        presence_end(list_entry(link, struct presence, link));
}

/* A worker whose claim waits cannot renew its lease before the answer. */
bool worker_is_responsive(const struct worker *worker, uint64_t now_ms)
{
    return worker->status.is_waiting ||
           now_ms < worker->presence.seen_ms + worker->presence.valid_ms;
}

static const struct worker *user_at(const struct list *link)
{
    return list_entry(link, struct worker, presence.link);
}

uint32_t presence_count_users(const struct elastic_job *elastic, uint64_t now_ms)
{
    uint32_t n = 0;
    list_each (link, &elastic->users)
        n += worker_is_responsive(user_at(link), now_ms);
    return n;
}

uint32_t presence_count_workers(const struct elastic_job *elastic, const struct worker *except,
                                uint64_t now_ms)
{
    uint32_t n = 0;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        n += worker != except && worker_is_training(worker, now_ms);
    }
    return n;
}

bool presence_names_placement(const struct elastic_job *elastic, uint64_t id, uint64_t now_ms)
{
    list_each (link, &elastic->users)
        if (user_at(link)->presence.placement == id && worker_is_responsive(user_at(link), now_ms))
            return true;
    return false;
}

uint64_t presence_step_elsewhere(const struct elastic_job *elastic, uint64_t now_ms)
{
    uint64_t step = 0;
    list_each (link, &elastic->users) {
        const struct worker *user = user_at(link);
        if (user->elastic != elastic && user->presence.placement != 0 &&
            worker_is_responsive(user, now_ms))
            step = most(step, user->presence.step);
    }
    return step;
}
