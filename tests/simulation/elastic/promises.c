/* Checks the invariants of docs/design/elastic.md in every simulated history. chronicle.c also
 * checks that the job makes progress.
 *
 * 1. Each checkpoint, each result, and each state with which a correct worker begins a step is
 *    bitwise equal to the state of a plain loop that began with the same weights.
 * 2. No worker and no server returns to an earlier step of its run, or abandons a run that has no
 *    tombstone. A superseded run keeps its checkpoint. A new worker begins no run while any server
 *    stores one, even a server that does not answer.
 * 3. A deleted run never comes back on a server that knows of the deletion. After news_time(), the
 *    same holds for the workers that reach this server, and for the servers that they reach.
 * 4. A server that answers keeps no part that is out of date.
 * 5. A worker exits with an error only after a deletion, if it has no work to lose, or if it calls
 *    finish() after a lost step. It may wait only for the reasons in excuse_of().
 * 6. Before any worker begins a step, the program's code after each earlier update has run at
 *    least once outside of a replay. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#include "core/elastic/elastic_job.h"
#include "core/elastic/presence.h"
#include "core/state.h"
#include "elastic/job/loop_job.h"
#include "world.h"

enum {
    RUNS_MAX = 1024
};

static struct run_facts {
    uint64_t id;
    uint64_t origin; /* 0: the run has no checkpoint yet */
    bool is_deleted, is_superseded;
    uint64_t evaluated; /* a bit for each step */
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

static bool has_tombstone(uint64_t run)
{
    return facts_of(run)->is_deleted || facts_of(run)->is_superseded;
}

static bool is_alive(const struct trainer *trainer)
{
    return trainer != NULL && !trainer->process->is_dead;
}

/* -- Workers -- */

static void check_new_run(const struct trainer *trainer)
{
    for (const struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++)
        if (host->held_run != 0 && host->held_since < trainer->started &&
            !has_tombstone(host->held_run) && host->held_run != world.earlier_run)
            broken("second run: worker %u begins anew, but server %u has run %d",
                   trainer->process->number, host->number, number_of(host->held_run));
}

void promise_state(struct trainer *trainer, uint64_t step)
{
    const unsigned who = trainer->process->number;
    const uint64_t run = run_of(trainer);
    struct run_facts *facts = facts_of(run);
    tell("worker %u has step %" PRIu64 " of run %d", who, step, number_of(run));
    const uint64_t residue = trainer->state->residue;
    trainer->state->residue = 0;
    if ((!trainer->is_faulty || trainer->has_result) &&
        model_state_hash(trainer->state) != plain_loop_hash(facts->origin, step))
        broken("wrong model: worker %u has a wrong state at step %" PRIu64, who, step);
    trainer->state->residue = residue;
    if ((~facts->evaluated & ((UINT64_C(1) << step) - 1)) != 0)
        broken("lost lines: worker %u has step %" PRIu64 ", but an earlier one was only replayed",
               who, step);
    if (run == trainer->run ? step < trainer->step
                            : trainer->step > 0 && !facts_of(trainer->run)->is_superseded)
        broken("lost steps: worker %u went from step %" PRIu64 " of run %d to step %" PRIu64
               " of run %d",
               who, trainer->step, number_of(trainer->run), step, number_of(run));
    if (trainer->run == 0 && facts->origin == who)
        check_new_run(trainer);
    trainer->run = run;
    trainer->step = step;
}

void promise_evaluation(const struct trainer *trainer, uint64_t step)
{
    facts_of(run_of(trainer))->evaluated |= UINT64_C(1) << step;
}

void promise_departure(struct trainer *trainer)
{
    trainer->step = ((const struct loop_job *)trainer->loop)->position.step;
    tell("worker %u has left at step %" PRIu64, trainer->process->number, trainer->step);
    if (!trainer->is_leaving)
        broken("lost steps: worker %u has left unasked", trainer->process->number);
}

/* Has a server been able to take the worker's run for some time? */
static bool has_sound_host(const struct trainer *trainer)
{
    for (const struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++)
        if (host->sickness == HEALTHY && path_open_time(trainer->process->machine, host) >=
                                             MIN(virtual_now() - trainer->started, 30 * SECOND))
            return excuse_of(trainer) == NULL;
    return false;
}

void promise_failure(const struct trainer *trainer, const gf_error *error)
{
    const bool has_nothing = trainer->step == 0 || facts_of(trainer->run)->is_superseded;
    tell("worker %u ends: %s", trainer->process->number, error->message);
    if (world.is_too_large && trainer->step == 0)
        return;
    if (error->code == GF_NOT_FOUND && world.n_deletions > 0 &&
        strstr(error->message, "deleted") != NULL)
        return;
    if (trainer->has_taken_zeros && strstr(error->message, "has missed its last mean") != NULL)
        return;
    if (error->code == GF_CONFLICT && has_nothing && runs[1].id != 0)
        return;
    if (error->code == GF_RESOURCE_EXHAUSTED && trainer->step < 2 && !has_sound_host(trainer))
        return;
    broken("lost steps: worker %u has failed: %s", trainer->process->number, error->message);
}

static bool is_sound_for(const struct trainer *trainer, const struct host *host)
{
    return host->sickness == HEALTHY && path_open_time(trainer->process->machine, host) > 0;
}

/* A worker that has the state and uses the server can save a checkpoint there. */
static bool can_supply_state(const struct host *host)
{
    for (unsigned machine = 0; machine < world.n_trainers; machine++) {
        const struct trainer *other = world.trainers[machine];
        if (is_alive(other) && other->run == host->held_run && !has_tombstone(other->run) &&
            is_sound_for(other, host))
            return true;
    }
    return host_training(host) != NULL;
}

const char *excuse_of(const struct trainer *trainer)
{
    const bool has_state =
        trainer->loop != NULL && ((const struct loop_job *)trainer->loop)->has_state;
    uint64_t run = has_state ? run_of(trainer) : 0;
    bool misses_host = false, has_host = false, has_copy = has_state;
    for (const struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++) {
        if (!has_state && host->held_run != 0 &&
            path_open_time(trainer->process->machine, host) > 0) {
            if (run != 0 && run != host->held_run)
                return "two runs have the name";
            run = host->held_run;
        }
        if (!is_sound_for(trainer, host)) {
            misses_host = true;
            continue;
        }
        has_host |= !host->is_flapping && (host->held_run == 0 || host->held_run == run);
        has_copy |= host->held_run != 0 && can_supply_state(host);
    }
    if (run == 0)
        return misses_host ? "a run begins only if all servers answer" : NULL;
    if (!has_host)
        return "each sound server has a different run";
    return has_copy ? NULL : "no copy of the run is reachable";
}

/* -- Servers -- */

void promise_superseded(const struct host *host, uint64_t run)
{
    struct run_facts *facts = facts_of(run);
    char name[64];
    snprintf(name, sizeof name, JOB ".%016" PRIx64, run);
    tell("server %u notes that run %d is superseded", host->number, number_of(run));
    if (host->held_run == run && host->held_hash != 0 &&
        core_find_job(host->rig->core, name) == NULL)
        broken("overwritten: server %u has dropped the checkpoint of run %d", host->number,
               number_of(run));
    if (run == world.kept_run)
        broken("overwritten: run %d has lost the name", number_of(run));
    facts->is_superseded = true;
}

static void check_checkpoint(const struct host *host, const struct checkpoint *checkpoint)
{
    struct run_facts *facts = facts_of(host->held_run);
    tell("server %u has checkpoint %" PRIu64 " of run %d", host->number, checkpoint->step,
         number_of(host->held_run));
    if (facts->origin == 0)
        while (plain_loop_hash(++facts->origin, 0) != checkpoint->hash)
            ;
    /* With unequal arithmetic, the hash depends on the winners. The workers check what they load. */
    if (!world.has_unequal_arithmetic &&
        checkpoint->hash != plain_loop_hash(facts->origin, checkpoint->step))
        broken("wrong model: server %u has saved a wrong state of step %" PRIu64, host->number,
               checkpoint->step);
}

static bool is_kept_for_vanished_worker(const struct host *host, const struct part *part)
{
    for (unsigned i = 0; i < host->n_awaited; i++)
        if (host->awaited[i] == part->placement.id)
            return true;
    return false;
}

/* A server cannot tell a worker that has vanished from a slow one. After a partition, the old
 * requests of such a worker can even arrive while the last worker runs. */
static void note_awaited_placements(struct host *host)
{
    const struct elastic_job *elastic = host_training(host);
    if (!world.is_last_visit || elastic == NULL)
        return;
    for (const struct part *part = NULL;
         (part = job_next_part(elastic->part->job, part)) != NULL;) {
        const uint64_t id = part->placement.id;
        if (id == 0 || is_kept_for_vanished_worker(host, part) ||
            !presence_names_placement(elastic, id, virtual_now() / MS))
            continue;
        must(host->n_awaited < AWAITED_MAX);
        host->awaited[host->n_awaited++] = id;
    }
}

void promise_host(struct host *host)
{
    note_awaited_placements(host);
    static const struct checkpoint none;
    const struct elastic_job *elastic = host_training(host);
    const struct checkpoint *checkpoint = elastic != NULL ? &elastic->checkpoints.current : &none;
    const uint64_t run = host_run(host);
    if (run == host->held_run ? checkpoint->step < host->held_step
                              : host->held_run != 0 && !has_tombstone(host->held_run))
        broken("overwritten: server %u has lost checkpoint %" PRIu64 " of run %d", host->number,
               host->held_step, number_of(host->held_run));
    if (run != host->held_run)
        host->held_since = virtual_now();
    host->held_run = run;
    if (elastic != NULL && (checkpoint->hash != host->held_hash || facts_of(run)->origin == 0))
        check_checkpoint(host, checkpoint);
    host->held_step = checkpoint->step;
    host->held_hash = checkpoint->hash;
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
    return since != 0 && host->sickness == HEALTHY &&
           virtual_now() > MAX(since, trainer->thawed) + news_time(trainer) &&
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
                if (elastic != NULL && host->sickness == HEALTHY &&
                    path_open_time(machine, host) > news_time(trainer) &&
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
            if (part != elastic->part && part != elastic_job_gradients(elastic) &&
                !is_kept_for_vanished_worker(host, part))
                broken("stale part: server %u keeps '%s'", host->number, part->name);
    }
}
