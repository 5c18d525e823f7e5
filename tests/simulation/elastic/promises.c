/* What must hold in every history. chronicle.c adds progress.
 *
 * 1. One result for each run: a run has one origin, and each state that a worker begins a step with
 *    has the bits of a plain loop from that origin.
 * 2. No finished step is lost while a worker has it: a worker never goes back in its run, and changes
 *    only to a run that is at least as far. Only a deletion ends a worker. A new worker begins no
 *    run while a server has the model, even if that server is silent.
 * 3. No run returns whose deletion is known: a server that knows of it never has the run. After
 *    news_time(), neither do the workers that reach this server, nor the servers that they reach.
 * 4. No stale part stays on a server that answers. */
#include <inttypes.h>
#include <string.h>
#include <sys/param.h>

#include "core/elastic/elastic_job.h"
#include "core/state.h"
#include "elastic/loop_job.h"
#include "world.h"

enum {
    RUNS_MAX = 1024
};

static struct run_facts {
    uint64_t id;
    uint64_t origin; /* 0: no worker has had the run yet */
    uint64_t steps;  /* the most that a worker or a server has had */
    bool is_deleted;
} runs[RUNS_MAX];

static struct run_facts *facts_of(uint64_t run)
{
    struct run_facts *status = runs;
    while (status->id != run && status->id != 0)
        must(++status < runs + RUNS_MAX);
    status->id = run;
    return status;
}

/* Runs have short numbers in the story. */
static int number_of(uint64_t run)
{
    return (int)(facts_of(run) - runs);
}

/* The loop's structure begins with its job. */
static uint64_t run_of(const struct trainer *trainer)
{
    return ((const struct loop_job *)trainer->loop)->run;
}

/* 0: the deletion is not known. */
static uint64_t known_since(const struct deletions *deletions, uint64_t run)
{
    for (size_t i = 0; i < deletions->n; i++)
        if (deletions->runs[i] == run)
            return deletions->since[i];
    return 0;
}

void deletions_add(struct deletions *deletions, uint64_t run)
{
    if (known_since(deletions, run) != 0)
        return;
    facts_of(run)->is_deleted = true;
    must(deletions->n < DELETIONS_MAX);
    deletions->runs[deletions->n] = run;
    deletions->since[deletions->n++] = virtual_now();
    tell("a server notes that run %d is deleted", number_of(run));
}

static void check_new_run(const struct trainer *trainer)
{
    for (const struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++)
        if (host->held_run != 0 && host->held_since < trainer->started &&
            !facts_of(host->held_run)->is_deleted)
            broken("lost steps: worker %u begins anew, but server %u has run %d",
                   trainer->process->number, host->number, number_of(host->held_run));
}

void promise_state(struct trainer *trainer, uint64_t step)
{
    const struct model_state *state = trainer->state;
    const unsigned who = trainer->process->number;
    const uint64_t run = run_of(trainer);
    struct run_facts *status = facts_of(run);
    tell("worker %u has step %" PRIu64 " of run %d", who, step, number_of(run));
    if (state->steps != step || weights_hash(state) != plain_loop_hash(state->origin, step))
        broken("wrong model: worker %u has wrong weights at step %" PRIu64, who, step);
    if (status->origin != 0 && status->origin != state->origin)
        broken("two results: run %d has the weights of workers %" PRIu64 " and %" PRIu64,
               number_of(run), status->origin, state->origin);
    status->origin = state->origin;
    status->steps = MAX(status->steps, step);
    if ((run == trainer->run ? step : status->steps) < trainer->step)
        broken("lost steps: worker %u went from step %" PRIu64 " of run %d to step %" PRIu64
               " of run %d",
               who, trainer->step, number_of(trainer->run), step, number_of(run));
    if (trainer->run == 0 && state->origin == who)
        check_new_run(trainer);
    trainer->run = run;
    trainer->step = step;
}

void promise_failure(const struct trainer *trainer, const gf_error *error)
{
    tell("worker %u ends: %s", trainer->process->number, error->message);
    if (error->code != GF_NOT_FOUND || world.n_deletions == 0 ||
        strstr(error->message, "deleted") == NULL)
        broken("lost steps: worker %u has failed: %s", trainer->process->number, error->message);
}

void promise_host(struct host *host)
{
    static uint64_t told[HOSTS_MAX];
    const struct elastic_job *elastic = host_training(host);
    const uint64_t run = elastic != NULL ? elastic->part->uid : 0;
    if (run != host->held_run)
        host->held_since = virtual_now();
    host->held_run = run;
    if (elastic == NULL)
        return;
    const uint64_t step = elastic->checkpoints.current.step;
    struct run_facts *status = facts_of(run);
    status->steps = MAX(status->steps, MAX(step, elastic_job_steps_done(elastic)));
    if (told[host->number] != run + step)
        tell("server %u has checkpoint %" PRIu64 " of run %d", host->number, step, number_of(run));
    told[host->number] = run + step;
    if (known_since(&host->disk.deletions, run) != 0)
        broken("deleted run: server %u has run %d again", host->number, number_of(run));
}

/* A worker visits the servers only while it waits, and may first have to wait for silent ones. */
static uint64_t news_time(const struct trainer *trainer)
{
    return 15 * SECOND + 2 * world.microbatches * world.microbatch_time[trainer->process->machine];
}

/* Could the worker have heard from this server for news_time() that the run is deleted? */
static bool has_had_news(const struct trainer *trainer, const struct host *host, uint64_t run)
{
    const uint64_t since = known_since(&host->disk.deletions, run);
    return since != 0 && virtual_now() > MAX(since, trainer->thawed) + news_time(trainer) &&
           path_open_time(trainer->process->machine, host) > news_time(trainer);
}

void promise_deletions_spread(void)
{
    const struct host *end = world.hosts + world.n_hosts;
    for (unsigned machine = 0; machine < world.n_trainers; machine++) {
        const struct trainer *trainer = world.trainers[machine];
        if (trainer == NULL || trainer->loop == NULL || trainer->process->is_dead ||
            trainer->process->is_frozen)
            continue;
        for (const struct host *source = world.hosts; source < end; source++) {
            if (has_had_news(trainer, source, run_of(trainer)))
                broken("deleted run: worker %u keeps run %d, of whose deletion server %u knows",
                       trainer->process->number, number_of(run_of(trainer)), source->number);
            for (const struct host *host = world.hosts; host < end; host++) {
                const struct elastic_job *elastic = host_training(host);
                if (elastic != NULL && path_open_time(machine, host) > news_time(trainer) &&
                    has_had_news(trainer, source, elastic->part->uid))
                    broken("deleted run: worker %u does not tell server %u what server %u knows",
                           trainer->process->number, host->number, source->number);
            }
        }
    }
}

void promise_tidy_hosts(void)
{
    for (const struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++) {
        const struct elastic_job *elastic = host_training(host);
        if (elastic == NULL || elastic->checkpoints.current.step != world.steps)
            broken("stale part: server %u lacks the last checkpoint", host->number);
        const struct job *job = elastic->part->job;
        for (const struct part *part = NULL; (part = job_next_part(job, part)) != NULL;)
            if (part != elastic->part && part != elastic_job_gradients(elastic))
                broken("stale part: server %u keeps '%s'", host->number, part->name);
    }
}
