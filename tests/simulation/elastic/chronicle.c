/* One history.
 *
 * 1. The breeze, in some histories: a worker's own link fails, but only for a moment. The job must
 *    keep its placement.
 * 2. The storm: faults begin at random, overlap, and end. A worker that has ended is replaced.
 *    But a later fault can free a job that is stuck. So half of the histories have gusts instead: a
 *    few faults, after which each worker must make steps.
 * 3. A lasting fault, in most histories: paths stay cut, but each worker keeps a server. Or servers
 *    stay sick, or one loses its disk again and again. Each worker must reach the result, unless it
 *    has an excuse. If all keep their coordinator, the number of new placements is limited, too.
 * 4. The calm: everything works. Each machine's worker must reach the result, or have an excuse.
 * 5. A last worker must load the result, and compute nothing.
 *
 * Some histories have one of the plots in place of the first three phases. */
#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>
#include <unistd.h>

#include "core/elastic/elastic_job.h"
#include "core/state.h"
#include "tight_memory.h"
#include "world.h"

struct world world;

static struct {
    uint64_t began;
    unsigned running_faults;
    uint64_t kinds;               /* a bit for each of `faults` that this history has */
    uint64_t slowest_server_rate; /* in bytes per second */
    bool is_busy[HOSTS_MAX];      /* a fault has stopped the server, or is about to */
    struct backup old[HOSTS_MAX];
} storm;

/* -- The story -- */

static void print_line(const char *format, va_list arguments) __attribute__((format(printf, 1, 0)));
static void print_line(const char *format, va_list arguments)
{
    printf("seed %" PRIu64 ", %.3f s: ", world.seed,
           (double)(virtual_now() - storm.began) / SECOND);
    vprintf(format, arguments);
    putchar('\n');
    fflush(stdout);
}

void tell(const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    if (world.tells)
        print_line(format, arguments);
    va_end(arguments);
}

void broken(const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    print_line(format, arguments);
    va_end(arguments);
    _exit(1);
}

/* -- Faults. Each is a task, and has taken itself back when it returns. -- */

/* Shorter or longer than the time after which a silent server is left out. */
static void let_fault_last(void)
{
    static const uint64_t longest[] = {200 * MS, 3 * SECOND, 10 * SECOND, 40 * SECOND};
    task_sleep(any_below(longest[any_below(4)]));
}

/* The server with the newest checkpoint. Of equal ones, that with most workers. */
static struct host *coordinator_or(struct host *chosen)
{
    uint64_t best = 0;
    for (struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++) {
        const struct elastic_job *its = host_training(host);
        const uint64_t rank =
            its != NULL ? 1 + its->checkpoints.current.step * 100 + its->n_workers : 0;
        chosen = rank > best ? host : chosen;
        best = MAX(best, rank);
    }
    return chosen;
}

const struct host *leading_host(void)
{
    const struct host *best = NULL;
    uint64_t best_rank = 0;
    for (const struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++) {
        const struct elastic_job *its = host_training(host);
        const uint64_t rank =
            its != NULL ? 1 + elastic_job_steps_done(its) * 100 + its->n_workers : 0;
        best = rank > best_rank ? host : best;
        best_rank = MAX(best_rank, rank);
    }
    return best;
}

bool host_is_in_use(const struct host *host)
{
    const uint64_t placement = host_training(leading_host())->placement.id;
    const struct job *job = host->rig != NULL ? core_find_job(host->rig->core, JOB) : NULL;
    for (const struct part *part = NULL; job != NULL && (part = job_next_part(job, part)) != NULL;)
        if (part->placement.id == placement)
            return true;
    return false;
}

/* Half of the faults hit the coordinator. */
static struct host *choose_host(void)
{
    struct host *any = &world.hosts[any_below(world.n_hosts)];
    return any_below(2) == 0 ? coordinator_or(any) : any;
}

static void cut_both_ways(unsigned machine, const struct host *host, int change)
{
    path_cut(machine, host, UP, change);
    path_cut(machine, host, DOWN, change);
}

static void isolate(const struct host *host, int change)
{
    tell("server %u %s", host->number, change > 0 ? "is silent" : "is no longer silent");
    for (unsigned machine = 0; machine <= USER; machine++)
        cut_both_ways(machine, host, change);
}

static void silence_host(void)
{
    const struct host *host = choose_host();
    isolate(host, 1);
    let_fault_last();
    isolate(host, -1);
}

static void restart_host(void)
{
    static const char *const disks[] = {"its disk", "an empty disk", "an old backup",
                                        "a recent backup"};
    struct host *host = choose_host();
    struct backup recent;
    const struct backup *backups[] = {NULL, NULL, &storm.old[host->number], &recent};
    const uint64_t disk = any_below(4);
    const bool is_silent = any_below(3) == 0;
    if (storm.is_busy[host->number])
        return;
    storm.is_busy[host->number] = true;
    host_back_up(host, &recent);
    task_sleep(any_below(2 * SECOND));
    if (is_silent)
        isolate(host, 1);
    tell("server %u is killed", host->number);
    host_kill(host);
    let_fault_last();
    tell("server %u starts with %s", host->number, disks[disk]);
    if (disk > 0)
        host_replace_disk(host, backups[disk]);
    host_start(host);
    if (is_silent)
        isolate(host, -1);
    storm.is_busy[host->number] = false;
}

static uint64_t steps_done_on(const struct host *host)
{
    return host_training(host) != NULL ? elastic_job_steps_done(host_training(host)) : 0;
}

/* Returns while the means of a step are on their way to the workers. */
static void await_end_of_step(const struct host *host)
{
    const uint64_t before = steps_done_on(host), end = virtual_now() + 5 * SECOND;
    while (before > 0 && steps_done_on(host) == before && virtual_now() < end)
        task_sleep(2 * MS);
    task_sleep(any_below(3 * world.latency[0]));
}

/* The server forgets only a part of a step, and is back before anybody leaves it out. */
static void roll_back_host(void)
{
    struct host *host = choose_host();
    struct backup recent;
    if (storm.is_busy[host->number])
        return;
    storm.is_busy[host->number] = true;
    host_back_up(host, &recent);
    if (any_below(3) == 0)
        await_end_of_step(host);
    else
        task_sleep(any_below(2 * SECOND));
    tell("server %u restarts at once, with a recent backup", host->number);
    host_kill(host);
    host_replace_disk(host, &recent);
    host_start(host);
    storm.is_busy[host->number] = false;
}

static void back_up_host(void)
{
    const struct host *host = choose_host();
    tell("server %u gets a backup", host->number);
    host_back_up(host, &storm.old[host->number]);
}

/* ways: a bit for each enum way. */
static void cut_ways(unsigned machine, const struct host *host, uint64_t ways, int change)
{
    static const char *const names[] = {"", "to", "from", "to and from"};
    tell("machine %u %s its path %s server %u", machine, change > 0 ? "loses" : "has again",
         names[ways], host->number);
    for (enum way way = UP; way <= DOWN; way++)
        if (ways >> way & 1)
            path_cut(machine, host, way, change);
}

static void cut_one_path(void)
{
    const unsigned machine = (unsigned)any_below(world.n_trainers);
    const struct host *host = choose_host();
    const uint64_t ways = 1 + any_below(3);
    cut_ways(machine, host, ways, 1);
    let_fault_last();
    cut_ways(machine, host, ways, -1);
}

/* Cuts paths at random, but leaves each machine a server: `spared`, unless that is NULL. Returns after wait(). */
static void partition_during(void (*wait)(void), const struct host *spared)
{
    uint64_t ways[TRAINERS_MAX][HOSTS_MAX] = {{0}};
    const uint64_t percent = 20 + any_below(81);
    for (unsigned machine = 0; machine < world.n_trainers; machine++)
        for (uint64_t i = 0, kept = any_below(world.n_hosts); i < world.n_hosts; i++)
            if (i != (spared != NULL ? spared->number : kept) && any_below(100) < percent)
                cut_ways(machine, &world.hosts[i], ways[machine][i] = 1 + any_below(3), 1);
    wait();
    for (unsigned machine = 0; machine < world.n_trainers; machine++)
        for (unsigned i = 0; i < world.n_hosts; i++)
            if (ways[machine][i] != 0)
                cut_ways(machine, &world.hosts[i], ways[machine][i], -1);
}

static void partition(void)
{
    partition_during(let_fault_last, NULL);
}

static void reset_connections(void)
{
    tell("some connections are reset");
    list_each (link, &world.cables) {
        struct cable *cable = list_entry(link, struct cable, link);
        if (cable->session != NULL && any_below(4) == 0)
            session_close(cable->session);
    }
}

static void make_sick(struct host *host)
{
    static const char *const names[SICKNESSES] = {
        "", "a hanging disk", "a full disk", "too little memory", "a link for small packets only"};
    host->sickness = (enum sickness)(1 + any_below(SICKNESSES - 1));
    tell("server %u has %s", host->number, names[host->sickness]);
    if (host->sickness == MEMORY_IS_SHORT) {
        host_kill(host);
        host_start(host);
    }
}

/* The server recovers without a restart, so its exclusion must end by itself. */
static void sicken_host(void)
{
    struct host *host = choose_host();
    if (storm.is_busy[host->number])
        return;
    storm.is_busy[host->number] = true;
    make_sick(host);
    let_fault_last();
    tell("server %u is healthy again", host->number);
    host->sickness = HEALTHY;
    host->has_unsynced_records = false;
    host->healed = virtual_now();
    host_close_sessions(host);
    storm.is_busy[host->number] = false;
}

static void swap_addresses(void)
{
    struct host **a = &world.listeners[any_below(world.n_hosts)];
    struct host **b = &world.listeners[any_below(world.n_hosts)], *first = *a;
    tell("servers %u and %u swap their addresses", (*a)->number, (*b)->number);
    *a = *b;
    *b = first;
    host_close_sessions(*a);
    host_close_sessions(*b);
}

static void kill_trainers(void)
{
    const uint64_t chosen = any_below(world.n_trainers);
    const bool kills_all = any_below(6) == 0, is_noticed = any_below(4) != 0;
    for (unsigned machine = 0; machine < world.n_trainers; machine++) {
        struct trainer *trainer = world.trainers[machine];
        if (trainer == NULL || trainer->process->is_dead || !(kills_all || machine == chosen))
            continue;
        tell("worker %u %s", trainer->process->number, is_noticed ? "is killed" : "vanishes");
        trainer_kill(trainer, is_noticed);
    }
}

static void dismiss_trainers(void)
{
    for (unsigned machine = 0; machine < world.n_trainers; machine++)
        if (any_below(2) == 0)
            trainer_ask_to_leave(world.trainers[machine]);
}

static void freeze_trainer(void)
{
    struct trainer *trainer = world.trainers[any_below(world.n_trainers)];
    if (trainer == NULL || trainer->process->is_frozen)
        return;
    tell("worker %u freezes", trainer->process->number);
    trainer->process->is_frozen = true;
    let_fault_last();
    tell("worker %u thaws", trainer->process->number);
    trainer->thawed = virtual_now();
    process_thaw(trainer->process);
}

/* As a worker does that has a wild pointer. */
static void spoil_shared_memory(void)
{
    const struct host *host = choose_host();
    for (const uint64_t end = virtual_now() + 3 * SECOND; virtual_now() < end; task_sleep(20 * MS))
        if (host_spoil_lent_sum(host)) {
            tell("a sum in the shared memory of server %u changes", host->number);
            return;
        }
}

/* The workers that replace the old ones use the name again. A server may miss the deletion. */
static void delete_job(void)
{
    gf_error error;
    if (world.n_deletions == 2)
        return;
    world.n_deletions++;
    struct host *absent = choose_host();
    const bool is_missed = !storm.is_busy[absent->number] && any_below(2) == 0;
    if (is_missed) {
        tell("server %u is killed", absent->number);
        storm.is_busy[absent->number] = true;
        host_kill(absent);
    }
    gf_client *client = trainer_connect();
    tell("the user deletes the job");
    const gf_code code = gf_job_delete(client, JOB, NULL, 3000, &error);
    tell("the deletion has ended: %s", code == GF_OK ? "ok" : error.message);
    gf_close(client);
    if (is_missed) {
        let_fault_last();
        tell("server %u starts with its disk", absent->number);
        host_start(absent);
        storm.is_busy[absent->number] = false;
    }
}

static void (*faults[])(void) = {
    restart_host,   restart_host,      restart_host,  roll_back_host,   roll_back_host,
    roll_back_host, back_up_host,      silence_host,  cut_one_path,     cut_one_path,
    partition,      reset_connections, kill_trainers, kill_trainers,    freeze_trainer,
    delete_job,     swap_addresses,    sicken_host,   dismiss_trainers, spoil_shared_memory};

enum {
    FAULTS = sizeof faults / sizeof *faults
};

static void *fault_main(void *data)
{
    void (**fault)(void) = data;
    (*fault)();
    storm.running_faults--;
    return NULL;
}

/* -- Phases -- */

static bool is_running(const struct trainer *trainer)
{
    return trainer != NULL && !trainer->process->is_dead;
}

static void pass_time(uint64_t time)
{
    task_sleep(time);
    promise_deletions_spread();
}

static void begin_fault(void)
{
    uint64_t kind;
    do
        kind = any_below(FAULTS);
    while ((storm.kinds >> kind & 1) == 0);
    storm.running_faults++;
    task_start(running_process(), fault_main, &faults[kind]);
}

static void pass_stormy_moment(void)
{
    for (unsigned machine = 0; machine < world.n_trainers; machine++) {
        const struct trainer *trainer = world.trainers[machine];
        if (!is_running(trainer) && any_below(trainer == NULL ? 2 : 25) == 0)
            trainer_start(machine);
    }
    pass_time(any_below(300 * MS));
}

static void play_storm(uint64_t time, uint64_t rarity)
{
    for (const uint64_t end = virtual_now() + time; virtual_now() < end; pass_stormy_moment())
        if (any_below(rarity) == 0)
            begin_fault();
    while (storm.running_faults > 0)
        pass_stormy_moment();
}

/* Waits until each worker has the step, the result or a lasting excuse. The limit is twice the time that the slowest
 * worker needs alone for all steps, and the longest timeout. */
static void await_step(uint64_t step)
{
    uint64_t step_time = 0;
    for (unsigned machine = 0; machine < world.n_trainers; machine++) {
        const uint64_t rate = MIN(world.bytes_per_second[machine], storm.slowest_server_rate);
        const uint64_t transfer = world.elements * 4 * SECOND / rate;
        const uint64_t each = world.microbatch_time[machine] + transfer;
        step_time = MAX(step_time, (world.microbatches + 4) * each + 20 * world.latency[machine]);
    }
    const uint64_t end = virtual_now() + 2 * world.steps * step_time + 150 * SECOND;
    for (uint64_t excused_since = virtual_now(); virtual_now() < excused_since + 15 * SECOND;) {
        bool is_reached = true;
        for (unsigned machine = 0; machine < world.n_trainers; machine++) {
            const struct trainer *trainer = world.trainers[machine];
            if (trainer == NULL ||
                (!is_running(trainer) && !trainer->has_result && excuse_of(trainer) == NULL))
                trainer = trainer_start(machine);
            if (is_running(trainer) ? trainer->step >= step : trainer->has_result)
                continue;
            is_reached = false;
            if (excuse_of(trainer) != NULL)
                continue;
            excused_since = virtual_now();
            if (virtual_now() > end)
                broken("no progress: worker %u is at step %" PRIu64 " of %" PRIu64,
                       trainer->process->number, trainer->step, world.steps);
        }
        pass_time(any_below(500 * MS));
        if (is_reached)
            return;
    }
}

static void await_results(void)
{
    await_step(UINT64_MAX);
}

static void play_breeze(void)
{
    await_step(6); /* the placement has all servers by then */
    const unsigned n_placements = world.n_placements;
    for (int faults_left = 2; faults_left > 0; faults_left--) {
        const unsigned machine = (unsigned)any_below(world.n_trainers);
        for (unsigned i = 0; i < world.n_hosts; i++)
            cut_ways(machine, &world.hosts[i], 3, 1);
        pass_time(3 * SECOND);
        for (unsigned i = 0; i < world.n_hosts; i++)
            cut_ways(machine, &world.hosts[i], 3, -1);
        pass_time(4 * SECOND);
    }
    for (unsigned machine = 0; machine < world.n_trainers; machine++)
        if (world.trainers[machine]->step + 1 >= world.steps) /* the end replaces the placement */
            return;
    if (world.n_placements > n_placements)
        broken("needless move: short faults have cost %u placements",
               world.n_placements - n_placements);
}

static void play_gusts(void)
{
    for (uint64_t furthest = 0, n = 1 + any_below(12); furthest + 4 < world.steps && n > 0; n--) {
        begin_fault();
        play_storm(any_below(2) * SECOND, 4);
        for (unsigned machine = 0; machine < world.n_trainers; machine++)
            if (is_running(world.trainers[machine]))
                furthest = MAX(furthest, world.trainers[machine]->step);
        await_step(furthest + 1 + any_below(2));
    }
}

static void *flap(void *data)
{
    struct host *host = data;
    const uint64_t period = 200 * MS + any_below(4 * SECOND);
    while (host->is_flapping) {
        tell("server %u starts with an empty disk", host->number);
        host_kill(host);
        host_replace_disk(host, NULL);
        host_start(host);
        task_sleep(period / 2 + any_below(period));
    }
    return NULL;
}

/* One server stays healthy. The others are repaired after the training. */
static void play_sickness(void)
{
    for (uint64_t n = 1 + any_below(world.n_hosts - 1); n > 0; n--)
        make_sick(choose_host());
    if (any_below(3) == 0)
        partition_during(await_results, NULL);
    else
        await_results();
    for (struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++) {
        if (host->sickness == HEALTHY)
            continue;
        host_kill(host);
        host->sickness = HEALTHY;
        host_start(host);
    }
}

static void play_lasting_fault(void)
{
    const uint64_t kind = any_below(6);
    const unsigned n_placements = world.n_placements;
    if (kind == 0) {
        partition_during(await_results, NULL);
    } else if (kind == 1) {
        partition_during(await_results, coordinator_or(world.hosts));
        if (world.n_placements > n_placements + 2 * world.n_hosts + world.n_trainers + 2)
            broken("needless move: cuts that leave all workers their coordinator have cost %u "
                   "placements",
                   world.n_placements - n_placements);
    } else if (kind == 2 && world.n_hosts > 1) {
        struct host *host = choose_host();
        host->is_flapping = true;
        task_start(running_process(), flap, host);
        await_results();
        host->is_flapping = false;
    } else if (kind > 3 && world.n_hosts > 1) {
        play_sickness();
    }
}

static void play_random_faults(void)
{
    if (any_below(5) == 0)
        play_breeze();
    storm.kinds = random_bits(&world.random) | UINT64_C(1) << any_below(FAULTS);
    const uint64_t seconds = 3 + any_below(1 + any_below(3 * world.steps));
    if (any_below(2) == 0)
        play_storm(seconds * SECOND, 2 + any_below(20));
    else
        play_gusts();
    tell("the storm is over");
    play_lasting_fault();
}

/* -- Plots -- */

static void restart_with(struct host *host, const struct backup *disk)
{
    host_kill(host);
    host_replace_disk(host, disk);
    host_start(host);
}

static void check_all_have_result(void)
{
    await_results();
    for (unsigned machine = 0; machine < world.n_trainers; machine++) {
        const struct trainer *trainer = world.trainers[machine];
        if (!trainer->has_result || trainer->run != world.kept_run)
            broken("lost steps: worker %u lacks the result of the job", trainer->process->number);
    }
}

/* During a training, a server returns with a finished trial of the same name. */
static void play_old_trial(void)
{
    struct backup trial;
    /* The failover can cost a slow worker a mean, and a program that stops at zeros then fails. */
    world.stops_at_zeros = false;
    for (const struct trainer *first = trainer_start(0); is_running(first);)
        pass_time(SECOND);
    host_back_up(choose_host(), &trial);
    for (unsigned i = 0; i < world.n_hosts; i++)
        restart_with(&world.hosts[i], NULL);
    trainer_start(0);
    await_step(1 + any_below(world.steps - 4));
    world.kept_run = world.trainers[0]->run;
    struct host *host = choose_host();
    tell("server %u starts with an old trial", host->number);
    restart_with(host, &trial);
    const uint64_t trial_run = host_run(host);
    check_all_have_result();
    if (host_run(host) != trial_run)
        broken("overwritten: server %u has lost the old trial", host->number);
    restart_with(host, NULL);
}

/* All servers lose their disks, and a new worker is the first to reach them. */
static void play_race_for_name(void)
{
    const struct trainer *old = trainer_start(0);
    while (old->step < 8)
        pass_time(50 * MS);
    world.kept_run = old->run;
    tell("worker %u freezes, and all servers lose their disks", old->process->number);
    old->process->is_frozen = true;
    for (unsigned i = 0; i < world.n_hosts; i++)
        restart_with(&world.hosts[i], NULL);
    for (const struct trainer *rival = trainer_start(1); rival->step == 0;)
        pass_time(50 * MS);
    process_thaw(old->process);
    pass_time(5 * SECOND);
    check_all_have_result();
}

static void play_faulty_worker(void)
{
    world.checks_determinism = false;
    await_step(3);
    struct trainer *faulty = world.trainers[any_below(world.n_trainers)];
    tell("worker %u becomes faulty", faulty->process->number);
    faulty->is_faulty = true;
    world.kept_run = faulty->run;
    check_all_have_result();
}

/* Equal workers on fast links, without faults, so that the time of a step is known. */
static void make_machines_equal(void)
{
    world.checks_determinism = world.calls_finish = false;
    world.steps = STEPS_MAX;
    world.microbatches = 4 * world.n_trainers;
    for (unsigned machine = 0; machine < world.n_trainers; machine++) {
        world.microbatch_time[machine] = 300 * MS;
        world.latency[machine] = 50 + any_below(MS);
        world.bytes_per_second[machine] = 100000000;
    }
}

static bool has_kept_last_mean(const struct host *host)
{
    const struct part *means = elastic_job_gradients(host_training(host));
    return means != NULL && means->kept_until >= steps_done_on(host);
}

/* A worker trains alone, and sends no gradient. The others then join, and share the later steps. They
 * may come during an update, when no server could bring a worker to the open step. */
static void play_lone_worker(void)
{
    make_machines_equal();
    must(setenv("GRADFOLD_PUSH_ALONE", "0", 1) == 0);
    world.evaluation_time = SECOND;
    const struct trainer *first = trainer_start(0);
    while (first->step < 8)
        pass_time(50 * MS);
    await_end_of_step(coordinator_or(world.hosts));
    if (!has_kept_last_mean(coordinator_or(world.hosts)))
        broken("needless traffic: the only worker has pushed its gradient");
    const uint64_t steps_alone = first->step;
    const unsigned n_placements = world.n_placements;
    world.kept_run = first->run;
    check_all_have_result();
    if (world.n_placements > n_placements)
        broken("needless move: the workers that have joined have cost a placement");
    for (unsigned machine = 1; machine < world.n_trainers; machine++)
        if (world.computed[steps_alone + 6][machine] == 0)
            broken("unshared work: machine %u computes nothing after it has joined", machine);
}

/* A worker hears from most servers before the run begins, and from one server after that. It must
 * still choose the coordinator of the worker that has begun the run. */
static void play_reports_of_different_ages(void)
{
    make_machines_equal();
    struct host *late = &world.hosts[any_below(world.n_hosts)];
    cut_ways(1, late, 3, 1);
    trainer_start(1);
    pass_time(50 * MS);
    trainer_start(0);
    pass_time(50 * MS + any_below(200 * MS));
    cut_ways(1, late, 3, -1);
    await_step(6);
    unsigned n_coordinators = 0;
    for (unsigned i = 0; i < world.n_hosts; i++)
        n_coordinators += world.hosts[i].n_placements > 0;
    if (n_coordinators > 1)
        broken("needless move: workers that start together have had %u coordinators",
               n_coordinators);
}

static struct host *slow_down_any_host(void)
{
    struct host *slow = &world.hosts[any_below(world.n_hosts)];
    tell("server %u has a slow link", slow->number);
    storm.slowest_server_rate = slow->bytes_per_second = 20000 + any_below(20000);
    for (unsigned machine = 0; machine < world.n_trainers; machine++)
        world.paths[machine][slow->number].shares_memory = false;
    return slow;
}

/* One server of a fixed list has a slow link. It must lose its chunks, and the job no step. */
static void play_slow_server(void)
{
    make_machines_equal();
    must(setenv("GRADFOLD_PUSH_ALONE", "1", 1) == 0);
    for (unsigned machine = 0; machine < world.n_trainers; machine++)
        for (unsigned i = 0; i < world.n_hosts; i++)
            world.paths[machine][i].shares_memory = false;
    struct host *slow = slow_down_any_host();
    /* A job ignores a delay below 0.2 s, and a single worker sends too little for a longer one. */
    if (world.n_trainers == 1)
        slow->bytes_per_second /= 2;
    storm.slowest_server_rate = slow->bytes_per_second;
    await_step(16);
    const unsigned n_placements = world.n_placements, n_lost_means = world.n_lost_means;
    for (const struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++)
        if (host_is_in_use(host) == (host == slow))
            broken("slow link: server %u is %s", host->number, host == slow ? "used" : "left out");
    await_step(world.steps - 2);
    if (world.n_placements > n_placements || world.n_lost_means > n_lost_means)
        broken("needless move: the job has not stayed on its fast servers");
}

/* The job moves off the slow server again and again, while faults hit it. */
static void play_storm_with_slow_server(void)
{
    slow_down_any_host();
    storm.kinds = random_bits(&world.random) | UINT64_C(1) << any_below(FAULTS);
    if (any_below(2) == 0)
        play_storm((3 + any_below(3 * world.steps)) * SECOND, 2 + any_below(20));
    else
        play_gusts();
}

/* Each update gives each worker a different state. They must still share most steps. */
static void play_unequal_arithmetic(void)
{
    enum {
        FIRST_STEPS = 4 /* in which the workers join, and learn their speeds */
    };
    uint32_t busiest_sum = 0;
    make_machines_equal();
    world.checkpoint_every = 0;
    world.evaluation_time = 0;
    world.has_unequal_arithmetic = true;
    await_results();
    for (uint64_t step = FIRST_STEPS; step < world.steps; step++) {
        uint32_t busiest = 0;
        for (unsigned machine = 0; machine < world.n_trainers; machine++)
            busiest = MAX(busiest, world.computed[step][machine]);
        busiest_sum += busiest;
    }
    const double share = busiest_sum / (4.0 * (double)(world.steps - FIRST_STEPS));
    tell("the busiest worker has %.2f times its share", share);
    if (share > 1.5)
        broken("unshared work: the busiest worker has %.2f times its share", share);
}

static void make_paths_long(uint64_t latency)
{
    tell("all paths have a latency of %" PRIu64 " ms", latency / MS);
    for (unsigned machine = 0; machine < world.n_trainers; machine++) {
        world.latency[machine] = latency;
        for (unsigned i = 0; i < world.n_hosts; i++)
            world.paths[machine][i].shares_memory = false;
    }
}

/* Equal workers on long paths get equal shares, and an ordinary step costs three round trips at most.
 * A micro-batch may be shorter or longer than a round trip. */
static void play_distant_machines(void)
{
    enum {
        FIRST_STEPS = 12 /* in which the workers join, and the job spreads over its servers */
    };
    const uint64_t latency = (20 + any_below(100)) * MS, time = (100 + any_below(400)) * MS;
    make_machines_equal();
    make_paths_long(latency);
    world.has_exact_times = true;
    world.checkpoint_every = STEPS_MAX;
    world.evaluation_time = 0;
    for (unsigned machine = 0; machine < world.n_trainers; machine++)
        world.microbatch_time[machine] = time;
    await_results();
    if (world.n_placements > 2) /* a second one may add servers that have answered late */
        broken("needless move: the job has had %u placements on equal servers", world.n_placements);
    for (uint64_t step = FIRST_STEPS; step + 1 < world.steps; step++) {
        const uint64_t step_time = world.begun[step + 1] - world.begun[step];
        const uint64_t own_time =
            4 * time + time / 10 + 10 * MS; /* with the update and the bytes */
        if (step_time > own_time + 3 * 2 * latency)
            broken("slow step: step %" PRIu64 " has cost %.1f round trips", step,
                   (double)(step_time - own_time) / (double)(2 * latency));
        for (unsigned machine = 0; machine < world.n_trainers; machine++)
            if (world.computed[step][machine] != 4)
                broken("unequal shares: machine %u has computed %" PRIu32
                       " micro-batches of step %" PRIu64,
                       machine, world.computed[step][machine], step);
    }
}

/* All workers get SIGTERM, and SIGKILL after the time for a step, an evaluation and a save. That is
 * too short for a worker that has just begun a step, and must compute it alone. Only that step may
 * be lost. */
static void play_short_grace(void)
{
    make_machines_equal();
    world.has_unequal_arithmetic = any_below(2) == 0;
    world.checkpoint_every = world.has_unequal_arithmetic ? 3 : STEPS_MAX;
    world.evaluation_time = 200 * MS;
    for (uint64_t done = 0; done + 8 < world.steps;) {
        uint64_t saved = 0, done_at_signal = 0;
        bool has_killed = false;
        await_step(done + 3);
        await_end_of_step(coordinator_or(world.hosts));
        pass_time(any_below(any_below(2) == 0 ? world.evaluation_time : 2 * SECOND));
        for (unsigned machine = 0; machine < world.n_trainers; machine++)
            trainer_ask_to_leave(world.trainers[machine]);
        for (const struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++)
            done_at_signal = MAX(done_at_signal, steps_done_on(host));
        pass_time(2800 * MS);
        for (unsigned machine = 0; machine < world.n_trainers; machine++) {
            has_killed |= is_running(world.trainers[machine]);
            trainer_kill(world.trainers[machine], true);
        }
        for (const struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++) {
            done = MAX(done, steps_done_on(host));
            saved = MAX(saved, host->held_step);
        }
        if (saved < (has_killed ? done_at_signal : done))
            broken("lost steps: the grace has ended after %" PRIu64 " steps, but %" PRIu64
                   " are saved",
                   done, saved);
    }
}

/* All workers leave while the servers are well. Returns the steps that the job has done. */
static uint64_t dismiss_all(void)
{
    const uint64_t spread = any_below(2) == 0 ? 1 : SECOND, end = virtual_now() + 150 * SECOND;
    uint64_t done = 0;
    for (unsigned machine = 0; machine < world.n_trainers; machine++) {
        pass_time(any_below(spread));
        trainer_ask_to_leave(world.trainers[machine]);
    }
    for (unsigned machine = 0; machine < world.n_trainers; machine++) {
        const struct trainer *trainer = world.trainers[machine];
        for (; is_running(trainer); pass_time(100 * MS))
            if (virtual_now() > end)
                broken("no progress: worker %u does not leave", trainer->process->number);
        done = MAX(done, trainer->step);
    }
    return done;
}

/* Workers come and leave, again and again. No step may be lost. */
static void play_preemptions(void)
{
    for (uint64_t done = 0, n = 8; n > 0 && done < world.steps; n--) {
        uint64_t saved = 0;
        for (unsigned machine = 0; machine < world.n_trainers; machine++) {
            trainer_start(machine);
            pass_time(any_below(2 * SECOND));
        }
        pass_time(any_below(2) * any_below(10 * SECOND));
        done = dismiss_all();
        for (const struct host *host = world.hosts; host < world.hosts + world.n_hosts; host++) {
            done = MAX(done, steps_done_on(host));
            saved = MAX(saved, host->held_step);
        }
        if (saved < done)
            broken("lost steps: all workers have left after %" PRIu64 " steps, but %" PRIu64
                   " are saved",
                   done, saved);
    }
}

/* -- A history -- */

static void play_calm(void)
{
    tell("the calm begins");
    await_results();
    for (int visit = 0; visit < 2; visit++) { /* the result may have been lost with a disk */
        if (is_running(world.trainers[0]))
            trainer_kill(world.trainers[0], true);
        world.is_last_visit = visit == 1;
        trainer_start(0);
        await_results();
        if (!world.trainers[0]->has_result) {
            tell("the job needs its user: %s", excuse_of(world.trainers[0]));
            return;
        }
    }
    if (world.trainers[0]->microbatches > 0)
        broken("lost steps: the last worker has not found the result");
    pass_time(SECOND);
    promise_tidy_hosts();
}

static void play_with_fixed_servers(void)
{
    const uint64_t plot = any_below(19);
    const bool has_long_paths = world.seed % 12 == 5;
    if (has_long_paths) { /* with rare checkpoints, most steps begin without a claim */
        make_paths_long((3 + any_below(40)) * MS);
        world.checkpoint_every = 3 + (uint32_t)any_below(STEPS_MAX);
    }
    if (has_long_paths && any_below(4) == 0) {
        play_distant_machines();
    } else if (world.seed % 12 == 3 && world.n_hosts > 1) {
        if (plot < 6)
            play_slow_server();
        else
            play_storm_with_slow_server();
    } else if (world.seed % 48 == 7 && world.n_hosts > 1 && world.n_trainers > 1) {
        play_reports_of_different_ages();
    } else if (plot == 0 && world.n_hosts > 1) {
        play_old_trial();
    } else if (plot == 1 && world.n_trainers > 1) {
        play_race_for_name();
    } else if (plot < 4 && world.n_trainers >= 4) {
        play_faulty_worker();
    } else if (plot == 4 || plot == 5) {
        play_preemptions();
    } else if (plot == 16 && world.n_trainers > 1) {
        play_unequal_arithmetic();
    } else if (plot == 17 && world.n_trainers > 1) {
        play_short_grace();
    } else if (plot == 18 && world.n_trainers > 1) {
        play_lone_worker();
    } else if (plot >= 13 && world.n_hosts > 1) {
        if (any_below(4) != 0)
            await_step(1 + any_below(5));
        play_sickness();
    } else {
        play_random_faults();
    }
    play_calm();
}

static void *chronicle_main(void *data)
{
    (void)data;
    if (world.seed >= FIRST_CROWD_SEED)
        machines_play_crowd();
    else if (world.seed % 6 == 0)
        machines_play();
    else if (world.seed % 12 == 4)
        machines_play_returns();
    else
        play_with_fixed_servers();
    tell("all checks have passed");
#ifdef WITH_COVERAGE
    exit(0); /* writes the counters of gcov */
#else
    _exit(0); /* skips LeakSanitizer, because killed workers free nothing */
#endif
}

static void world_plan(void)
{
    world.n_hosts = any_below(8) == 0 ? 1 : 2 + (unsigned)any_below(USUAL_HOSTS_MAX - 1);
    world.n_trainers = 1 + (unsigned)any_below(USUAL_TRAINERS_MAX);
    const bool has_slow_links = any_below(3) == 0; /* then shares have several micro-batches */
    world.microbatches = (has_slow_links ? 5 : 1) + (uint32_t)any_below(8);
    world.checkpoint_every = any_below(2) == 0 ? 0 : 1 + (uint32_t)any_below(5);
    const char *cache_mib = any_below(2) == 0 ? "0" : "64";
    must(setenv("GRADFOLD_MEAN_CACHE_MIB", cache_mib, 1) == 0);
    const char *io_threads = any_below(3) == 0 ? "2" : "0";
    must(setenv("GRADFOLD_IO_THREADS", io_threads, 1) == 0);
    must(setenv("GRADFOLD_PUSH_ALONE", any_below(5) == 0 ? "1" : "0", 1) == 0);
    const uint64_t shared_percent = 50 * any_below(3);
    for (unsigned machine = 0; machine < world.n_trainers; machine++)
        for (unsigned i = 0; i < world.n_hosts; i++)
            world.paths[machine][i].shares_memory = any_below(100) < shared_percent;
    world.steps = 10 + any_below(STEPS_MAX - 9);
    world.calls_finish = any_below(4) == 0;
    world.checks_determinism = true;
    world.elements = 17000 + any_below(17000); /* 3 to 5 chunks */
    const uint64_t time = (300 + any_below(1500)) * MS * MIN(world.n_trainers, world.microbatches) /
                          world.microbatches;
    world.stops_at_zeros = any_below(2) == 0;
    world.evaluation_time = any_below(3) == 0 ? time / 2 : 0;
    for (unsigned i = 0; i <= USUAL_TRAINERS_MAX; i++) {
        const unsigned machine = i < USUAL_TRAINERS_MAX ? i : USER;
        world.latency[machine] = 50 + any_below(any_below(3) == 0 ? 40 * MS : MS);
        world.bytes_per_second[machine] = any_below(4) == 0 ? 1000000 : 100000000;
        if (has_slow_links)
            world.bytes_per_second[machine] = 200000 + any_below(400000);
        if (machine < USER)
            world.microbatch_time[machine] = time / 2 + any_below(time);
    }
    tell("%u servers, %u machines with workers, %" PRIu64 " steps of %" PRIu32
         " micro-batches, checkpoint_every %" PRIu32 ", a cache of %s MiB, %s I/O threads, "
         "shared memory on %" PRIu64 " %% of the paths",
         world.n_hosts, world.n_trainers, world.steps, world.microbatches, world.checkpoint_every,
         cache_mib, io_threads, shared_percent);
}

void chronicle_play(uint64_t seed, bool tells)
{
    world = (struct world){.seed = seed, .tells = tells, .random = random_seeded(seed)};
    tight_memory_choose(seed);
    storm.began = virtual_now();
    storm.slowest_server_rate = UINT64_MAX;
    list_init(&world.cables);
    world_plan();
    for (unsigned i = 0; i < world.n_hosts; i++) {
        world.hosts[i].number = i;
        world.listeners[i] = &world.hosts[i];
        host_replace_disk(&world.hosts[i], NULL);
        host_back_up(&world.hosts[i], &storm.old[i]);
        host_start(&world.hosts[i]);
    }
    task_start(process_new(USER), chronicle_main, NULL);
    for (;;)
        timers_ring_next();
}
