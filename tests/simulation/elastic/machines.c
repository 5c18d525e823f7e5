/* Histories in which each machine runs a server, as under `gradfold worker --listen`. The real
 * gf_member decides, and command_main() does what the Python command does around it.
 *
 * 1. The first machine begins the job, and the others run its join command. One may be behind NAT, and one
 *    may have a slow link.
 * 2. Faults hit one machine after the other. After each, all workers must make steps. A lost machine
 *    is replaced by one with a new address, and an empty disk or a copy of a running member's disk.
 *    A reboot may erase the server's state, as it does with a remote home.
 * 3. All machines must end with the result, and soon after it.
 * 4. A machine that was away at the end comes back. It must not train.
 *
 * Other histories have one of the plots in which machines return with a stale disk. In a *crowd*, six
 * to twelve machines start, stop and restart together, and no link may carry the load of all.
 *
 * Beside the promises of promises.c, the job has only one run. After a SIGTERM, all workers use the
 * same coordinator, and none that was on time loses a mean. Each command that ends with status 0 has
 * the one result of the job that it was asked to join. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "core/elastic/elastic_job.h"
#include "core/elastic/members.h"
#include "gradfold/member.h"
#include "world.h"

#define IDLE_EXIT (5 * SECOND)
#define PATIENCE  (400 * SECOND)

enum {
    ADDRESS_BYTES = 20,
    LINE_BYTES = (HOSTS_MAX + 1) * ADDRESS_BYTES,
    NOBODY = HOSTS_MAX
};

/* members.json */
struct record_of_machine {
    uint64_t id;
    gf_member_info known[ADDRESSES_MAX];
    size_t n_known;
    bool has_joined;
    uint64_t run;
    char line[LINE_BYTES];
    const struct secret *secret;
};

/* Each job has its own secret. The simulated servers have no keys, and accept all machines. */
static struct secret {
    uint64_t run;         /* of the job; 0: no command has had its result */
    uint64_t result_hash; /* that the first of those commands has published */
} secret_of_job, secret_of_earlier_job;

static struct machine {
    unsigned number;
    unsigned port;
    char address[ADDRESS_BYTES];
    char line[LINE_BYTES]; /* the addresses of the join command, each after a comma */
    struct secret *secret;
    struct process *command; /* NULL: none has run */
    bool has_given_secret;   /* even without a join command, as from a cluster manager */
    bool has_started_worker;
    bool is_leaving;
    bool is_refused;
    uint64_t loading_time;    /* from the start of the script to that of its loop */
    uint64_t evaluation_time; /* from the end of the loop to that of the script */
    uint64_t loop_starts;     /* 0: the command has not started the script */
    uint64_t script_ends;     /* 0: the loop has not ended */
    struct record_of_machine record;
} machines[HOSTS_MAX];

static unsigned n_ports, behind_nat, with_slow_link;
static bool has_stragglers; /* these may miss the last mean of a placement */

#define machine_each(name) \
    for (struct machine *name = machines; name < machines + world.n_hosts; name++)

const char *machine_address(unsigned machine)
{
    return machines[machine].address;
}

static struct host *host_of(const struct machine *machine)
{
    return &world.hosts[machine->number];
}

static bool runs_command(const struct machine *machine)
{
    return machine->command != NULL && !machine->command->is_dead;
}

/* NULL: the machine's command has started none. */
static struct trainer *worker_of(const struct machine *machine)
{
    return machine->has_started_worker ? world.trainers[machine->number] : NULL;
}

static bool runs_worker(const struct machine *machine)
{
    return worker_of(machine) != NULL && !worker_of(machine)->process->is_dead;
}

static bool has_result(const struct machine *machine)
{
    return worker_of(machine) != NULL && worker_of(machine)->has_result;
}

static uint64_t furthest_step(void)
{
    uint64_t step = 0;
    machine_each (machine)
        if (worker_of(machine) != NULL)
            step = MAX(step, worker_of(machine)->step);
    return step;
}

/* -- The command -- */

static bool has_recorded_join_command(const struct machine *machine)
{
    const struct record_of_machine *record = &machine->record;
    return record->secret == machine->secret && strcmp(record->line, machine->line) == 0;
}

static gf_member *open_member(const struct machine *machine)
{
    char servers[sizeof machine->address + sizeof machine->line];
    const bool has_line = machine->line[0] != '\0';
    const bool is_secret_new = machine->record.secret != machine->secret;
    const gf_options options = {.size = sizeof options, .insecure = true};
    const gf_member_args args = {.size = sizeof args,
                                 .job = JOB,
                                 .servers = servers,
                                 .options = &options,
                                 .address = machine->address,
                                 .id = machine->record.id,
                                 .has_joined_before = machine->record.has_joined,
                                 .known = machine->record.known,
                                 .n_known = machine->record.n_known,
                                 .run = machine->record.run,
                                 .is_secret_new = is_secret_new,
                                 .is_join_command_new =
                                     has_line && !has_recorded_join_command(machine),
                                 .has_given_secret = has_line || machine->has_given_secret};
    gf_member *member;
    gf_error error;
    snprintf(servers, sizeof servers, "%s%s", machine->address, machine->line);
    if (gf_member_open(&args, &member, &error) != GF_OK)
        broken("%s", error.message);
    return member;
}

static void update_record(struct machine *machine, const gf_member_status *status)
{
    struct record_of_machine *record = &machine->record;
    if (record->id != status->id)
        tell("machine %u has the id %" PRIx64, machine->number, status->id);
    record->id = status->id;
    if (status->is_join_command_new)
        return;
    record->has_joined &= has_recorded_join_command(machine);
    record->secret = machine->secret;
    memcpy(record->line, machine->line, sizeof record->line);
    if (status->stage == GF_STAGE_WAITING)
        return;
    record->has_joined = true;
    record->run = status->run;
    record->n_known = status->n_others;
    memcpy(record->known, status->others, status->n_others * sizeof *status->others);
}

/* With unequal arithmetic, a job that is finished twice has two results. */
static void publish_result(struct machine *machine)
{
    struct secret *asked = machine->secret;
    const struct trainer *worker = worker_of(machine);
    const uint64_t hash = model_state_hash(worker->state);
    tell("machine %u publishes its model", machine->number);
    if (asked == &secret_of_job && worker->run == world.earlier_run)
        broken("stale model: machine %u publishes the model of an earlier job", machine->number);
    if (asked->run != 0 && (worker->run != asked->run || hash != asked->result_hash))
        broken("stale model: machine %u publishes a second model", machine->number);
    *asked = (struct secret){worker->run, hash};
}

static void run_script(struct machine *machine, bool may_start)
{
    if (may_start && machine->loop_starts == 0)
        machine->loop_starts = virtual_now() + machine->loading_time;
    const bool is_loaded = machine->loop_starts != 0 && virtual_now() >= machine->loop_starts;
    if (is_loaded && !machine->has_started_worker && !machine->is_leaving) {
        trainer_start(machine->number);
        machine->has_started_worker = true;
    }
    if (!machine->has_started_worker || runs_worker(machine) || machine->script_ends != 0)
        return;
    machine->script_ends = virtual_now();
    if (has_result(machine)) {
        publish_result(machine);
        machine->script_ends += machine->evaluation_time;
    }
}

static gf_stage departure_of(const struct machine *machine)
{
    const bool has_script_ended =
        machine->script_ends != 0 && virtual_now() >= machine->script_ends;
    if (machine->has_started_worker ? has_script_ended : machine->is_leaving)
        return GF_STAGE_LEFT;
    return machine->is_leaving ? GF_STAGE_LEAVING : GF_STAGE_ABSENT;
}

static void *command_main(void *data)
{
    struct machine *machine = data;
    gf_member *member = open_member(machine);
    gf_stage stage = GF_STAGE_ABSENT;
    for (uint64_t needed = virtual_now(); virtual_now() < needed + IDLE_EXIT;) {
        const struct core *core = host_of(machine)->rig->core;
        const gf_stage departure = departure_of(machine);
        gf_member_status status;
        gf_error error;
        const gf_code code = gf_member_poll(member, departure, &status, &error);
        machine->is_refused = code == GF_CONFLICT && machine->record.secret != machine->secret;
        if (machine->is_refused || (world.is_too_large && code != GF_OK))
            break;
        if (code != GF_OK)
            broken("machine %u is refused: %s", machine->number, error.message);
        if (status.stage != stage)
            tell("machine %u has stage %d", machine->number, (int)status.stage);
        stage = status.stage;
        if (stage == GF_STAGE_WAITING && departure == GF_STAGE_LEFT)
            break;
        update_record(machine, &status);
        run_script(machine, status.may_start);
        if (members_own(core).id == 0 || members_need_server(core, virtual_now() / MS))
            needed = virtual_now();
    }
    tell("machine %u has ended", machine->number);
    host_kill(host_of(machine));
    gf_member_close(member);
    process_kill(machine->command, true);
    return NULL;
}

static void start_command(struct machine *machine)
{
    tell("machine %u starts at %s, with the join command '%s'", machine->number, machine->address,
         machine->line);
    if (host_of(machine)->rig == NULL)
        host_start(host_of(machine));
    machine->has_started_worker = machine->is_leaving = false;
    machine->loop_starts = machine->script_ends = 0;
    machine->command = process_new(machine->number);
    task_start(machine->command, command_main, machine);
}

/* -- Machines -- */

static void give_new_address(struct machine *machine)
{
    must(n_ports < ADDRESSES_MAX);
    if (machine->address[0] != '\0')
        world.listeners[machine->port] = NULL;
    machine->port = n_ports++;
    world.listeners[machine->port] = host_of(machine);
    snprintf(machine->address, sizeof machine->address, "10.0.0.1:%u", FIRST_PORT + machine->port);
}

/* Can the job go on from this machine, and can new machines join there? */
static bool carries_job(const struct machine *machine)
{
    const bool has_state = runs_worker(machine) && worker_of(machine)->step > 0;
    return has_state && !machine->is_leaving && machine->number != behind_nat;
}

static bool others_carry_job(const struct machine *except)
{
    machine_each (machine)
        if (machine != except && carries_job(machine))
            return true;
    return false;
}

/* The join command has one live address, and may have dead ones. */
static void paste_line(struct machine *new)
{
    size_t n = 0;
    bool has_live_address = false;
    machine_each (machine) {
        if (machine == new || (has_live_address && any_below(2) == 0))
            continue;
        has_live_address |= carries_job(machine);
        n += (size_t)snprintf(new->line + n, sizeof new->line - n, ",%s", machine->address);
    }
}

static void cut_paths(unsigned machine, unsigned host, int change)
{
    path_cut(machine, &world.hosts[host], UP, change);
    path_cut(machine, &world.hosts[host], DOWN, change);
}

static void cut_off(const struct machine *machine, int change)
{
    tell("machine %u %s", machine->number, change > 0 ? "is cut off" : "is connected again");
    machine_each (other) {
        if (other == machine)
            continue;
        cut_paths(machine->number, other->number, change);
        cut_paths(other->number, machine->number, change);
    }
}

static void kill_machine(struct machine *machine, bool is_noticed)
{
    tell("machine %u %s", machine->number, is_noticed ? "is killed" : "vanishes");
    if (runs_worker(machine))
        trainer_kill(worker_of(machine), is_noticed);
    process_kill(machine->command, is_noticed);
    if (host_of(machine)->rig != NULL)
        host_kill(host_of(machine));
}

static void erase_disk(struct machine *machine)
{
    host_replace_disk(host_of(machine), NULL);
    machine->record = (struct record_of_machine){.has_joined = false};
}

static void erase_server_state(struct machine *machine)
{
    tell("machine %u loses its server's state", machine->number);
    host_replace_disk(host_of(machine), NULL);
}

static void copy_disk(struct machine *machine, const struct machine *original)
{
    struct backup image;
    tell("machine %u gets a copy of the disk of machine %u", machine->number, original->number);
    host_back_up(host_of(original), &image);
    host_replace_disk(host_of(machine), &image);
    machine->record = original->record;
}

static void send_sigterm(struct machine *machine)
{
    tell("machine %u gets SIGTERM", machine->number);
    machine->is_leaving = true;
    if (runs_worker(machine))
        trainer_ask_to_leave(worker_of(machine));
}

static void await_end_of(const struct machine *machine, uint64_t time)
{
    for (const uint64_t end = virtual_now() + time; runs_command(machine); task_sleep(100 * MS))
        if (virtual_now() > end)
            broken("no progress: machine %u does not end", machine->number);
}

/* A machine with a slow link may never catch up, and one that is late may find the job over. */
static void await_step_of_all(uint64_t step)
{
    const uint64_t end = virtual_now() + PATIENCE;
    machine_each (machine) {
        if (machine->number == with_slow_link || !runs_command(machine))
            continue;
        while (worker_of(machine) == NULL ||
               (runs_worker(machine) && worker_of(machine)->step < step)) {
            if (worker_of(machine) == NULL && furthest_step() == world.steps)
                break;
            if (virtual_now() > end)
                broken("no progress: machine %u lacks step %" PRIu64, machine->number, step);
            task_sleep(100 * MS);
        }
    }
}

static void stay_away(void)
{
    static const uint64_t longest[] = {SECOND, 8 * SECOND, 20 * SECOND};
    task_sleep(any_below(longest[any_below(3)]));
}

/* -- Faults. Each has taken itself back when it returns. -- */

static void replace_machine(struct machine *machine)
{
    cut_off(machine, 1);
    kill_machine(machine, false);
    give_new_address(machine);
    stay_away();
    cut_off(machine, -1);
    const struct machine *original = &machines[any_below(world.n_hosts)];
    if (original != machine && carries_job(original) && any_below(2) == 0)
        copy_disk(machine, original);
    else
        erase_disk(machine);
    paste_line(machine);
    start_command(machine);
}

/* The other machines must find the machine, because its own addresses may all be dead. */
static void come_back(struct machine *machine)
{
    stay_away();
    if (machine->number == behind_nat)
        paste_line(machine);
    start_command(machine);
}

static void reboot_machine(struct machine *machine)
{
    kill_machine(machine, true);
    if (any_below(2) == 0)
        erase_server_state(machine);
    come_back(machine);
}

static bool all_keep_up(void)
{
    machine_each (machine)
        if (!runs_worker(machine) || worker_of(machine)->step + 1 < furthest_step())
            return false;
    return with_slow_link == NOBODY;
}

/* The number of machines other than `leaving` that have opened a placement since the SIGTERM. */
static unsigned count_new_coordinators(const struct machine *leaving)
{
    unsigned n = 0;
    machine_each (machine)
        n += machine != leaving && world.hosts[machine->number].n_placements > 0;
    return n;
}

/* A worker that still computes when its step ends may miss the last mean of a placement. That also
 * happens between equal machines, if one of them executes a micro-batch speculatively. */
static void preempt_machine(struct machine *machine)
{
    await_step_of_all(furthest_step() + 2);
    const unsigned n_needless_losses = world.n_lost_means - world.n_late_means;
    const bool is_calm = all_keep_up();
    for (unsigned i = 0; i < world.n_hosts; i++)
        world.hosts[i].n_placements = 0;
    send_sigterm(machine);
    await_end_of(machine, with_slow_link == NOBODY ? 40 * SECOND : PATIENCE);
    if (is_calm && !has_stragglers && world.n_lost_means - world.n_late_means > n_needless_losses)
        broken("needless move: the SIGTERM of machine %u has cost a mean", machine->number);
    if (is_calm && count_new_coordinators(machine) > 1)
        broken("needless move: the SIGTERM of machine %u has split the workers", machine->number);
    come_back(machine);
}

static void isolate_machine(struct machine *machine)
{
    cut_off(machine, 1);
    stay_away();
    cut_off(machine, -1);
}

/* After a restart of all, such a machine would rightly wait for a member that was replaced. */
static bool counts_lost_machine_in_last_step(const struct machine *machine)
{
    for (size_t i = 0; i < machine->record.n_known; i++) {
        const gf_member_info *known = &machine->record.known[i];
        bool exists = false;
        machine_each (other)
            exists |= other->record.id == known->id;
        if (known->was_in_last_step && !exists)
            return true;
    }
    return false;
}

/* The machines come back in any order, and must find each other. */
static void preempt_all(struct machine *first)
{
    const uint64_t step = furthest_step();
    machine_each (machine)
        if (counts_lost_machine_in_last_step(machine) || !runs_worker(machine))
            return;
    machine_each (machine) {
        send_sigterm(machine);
        task_sleep(any_below(2) * any_below(300 * MS));
    }
    machine_each (machine)
        await_end_of(machine, PATIENCE);
    start_command(first);
    stay_away();
    machine_each (machine)
        if (machine != first)
            start_command(machine);
    await_step_of_all(step + 1);
}

static void play_faults(void)
{
    static void (*const faults[])(struct machine *) = {
        replace_machine, replace_machine, replace_machine, reboot_machine,
        preempt_machine, preempt_machine, isolate_machine, preempt_all};
    while (furthest_step() + 14 < world.steps) {
        struct machine *victim = &machines[any_below(world.n_hosts)];
        if (any_below(2) == 0)
            victim = &machines[leading_host()->number];
        task_sleep(any_below(2 * SECOND));
        if (!others_carry_job(victim))
            continue;
        faults[any_below(sizeof faults / sizeof *faults)](victim);
        await_step_of_all(furthest_step() + 1);
    }
}

/* -- A history -- */

static void set_up_machines(void)
{
    world.has_members = true;
    world.steps = STEPS_MAX;
    world.stops_at_zeros = false;
    world.evaluation_time = 0;
    memset(world.listeners, 0, sizeof world.listeners);
    for (unsigned i = 0; i < world.n_hosts; i++)
        machines[i].number = world.hosts[i].number = i;
    for (unsigned i = 0; i < world.n_hosts; i++) {
        if (world.hosts[i].rig != NULL)
            host_kill(&world.hosts[i]);
        host_replace_disk(&world.hosts[i], NULL);
        give_new_address(&machines[i]);
        machines[i].secret = &secret_of_job;
        world.microbatch_time[i] = SECOND + (has_stragglers ? any_below(SECOND) : 0);
        world.bytes_per_second[i] = i == with_slow_link ? 40000 : 2000000;
        world.hosts[i].bytes_per_second = world.bytes_per_second[i];
        for (unsigned k = 0; k < world.n_hosts; k++)
            world.paths[i][k] = (struct path){.shares_memory = i == k, .has_no_link = i == k};
        if (behind_nat != NOBODY && i != behind_nat)
            cut_paths(i, behind_nat, 1);
    }
    tell("%u members; %u is behind NAT, and %u has a slow link", world.n_hosts, behind_nat,
         with_slow_link);
}

static void plan_machines(void)
{
    world.n_trainers = world.n_hosts = 2 + (unsigned)any_below(USUAL_HOSTS_MAX - 1);
    world.microbatches = 2 * world.n_hosts + (uint32_t)any_below(4);
    world.elements = 30000 + any_below(4000); /* enough chunks for all servers */
    behind_nat = any_below(3) == 0 ? 1 + (unsigned)any_below(world.n_hosts - 1) : NOBODY;
    with_slow_link = any_below(4) == 0 ? (unsigned)any_below(world.n_hosts) : NOBODY;
    has_stragglers = any_below(2) == 0;
    set_up_machines();
}

/* The join commands may come before the first command, and their workers before the first one. */
static void begin_job(void)
{
    const unsigned first_started = (unsigned)any_below(world.n_hosts);
    for (unsigned i = 0; i < world.n_hosts; i++) {
        struct machine *machine = &machines[(first_started + i) % world.n_hosts];
        if (machine != machines)
            snprintf(machine->line, sizeof machine->line, ",%s", machines[0].address);
        machine->loading_time = any_below(2) * any_below(10 * SECOND);
        start_command(machine);
        task_sleep(any_below(3 * SECOND));
    }
    await_step_of_all(2);
    machine_each (machine)
        machine->loading_time = 0;
    world.kept_run = host_run(leading_host());
}

/* Each machine with a good link that all reach has chunks, unless there are only two machines. */
static void check_shares(void)
{
    const unsigned n_good = world.n_hosts - (behind_nat != NOBODY) -
                            (with_slow_link != NOBODY && with_slow_link != behind_nat);
    const bool has_fast_path = world.n_hosts - (with_slow_link != NOBODY) > 1 && n_good > 1;
    await_step_of_all(22);
    machine_each (machine) {
        const bool is_good = machine->number != behind_nat && machine->number != with_slow_link;
        if (world.n_hosts > 2 && has_fast_path && host_is_in_use(host_of(machine)) != is_good)
            broken("slow link: server %u is %s", machine->number, is_good ? "left out" : "used");
    }
}

static void check_end(void)
{
    await_step_of_all(UINT64_MAX);
    machine_each (machine) {
        for (const uint64_t end = virtual_now() + PATIENCE; runs_worker(machine);
             task_sleep(SECOND))
            if (virtual_now() > end)
                broken("no progress: machine %u gets no result", machine->number);
        if (has_result(machine) && worker_of(machine)->run != world.kept_run)
            broken("second run: machine %u has a different training", machine->number);
    }
    const uint64_t end = virtual_now() + 30 * SECOND;
    machine_each (machine)
        if (has_result(machine))
            await_end_of(machine, end - MIN(end, virtual_now()));
}

static void check_stale_machine_waits(struct machine *stale)
{
    machine_each (machine)
        if (runs_command(machine)) /* it has come too late, and waits */
            kill_machine(machine, true);
    cut_off(stale, -1);
    start_command(stale);
    task_sleep(60 * SECOND);
    if (worker_of(stale) != NULL)
        broken("stale machine: machine %u has started a worker", stale->number);
}

void machines_play(void)
{
    plan_machines();
    begin_job();
    if (any_below(4) == 0)
        check_shares();
    else
        play_faults();
    struct machine *stale = &machines[any_below(world.n_hosts)];
    await_step_of_all(world.steps - 1 - any_below(3));
    const bool is_late = furthest_step() + 1 >= world.steps || !all_keep_up();
    if (is_late || !others_carry_job(stale) || any_below(2) == 0) {
        check_end();
        return;
    }
    cut_off(stale, 1);
    kill_machine(stale, false);
    check_end();
    check_stale_machine_waits(stale);
}

/* -- A crowd -- */

static void plan_crowd(void)
{
    world.n_trainers = world.n_hosts = any_below(2) == 0 ? HOSTS_MAX : 6 + (unsigned)any_below(6);
    world.microbatches = 2 * world.n_hosts;
    world.elements = 125000; /* enough chunks for all servers */
    world.checkpoint_every = 0;
    world.calls_finish = false;
    behind_nat = with_slow_link = NOBODY;
    has_stragglers = true; /* a server's trial may cost a mean */
    for (unsigned i = 0; i < world.n_hosts; i++)
        world.latency[i] = 50 + any_below(MS);
    set_up_machines();
    machine_each (machine) {
        world.microbatch_time[machine->number] = SECOND;
        machine->loading_time = 8 * SECOND + any_below(200 * MS); /* they meet meanwhile */
        if (machine != machines)
            snprintf(machine->line, sizeof machine->line, ",%s", machines[0].address);
    }
}

static void start_all(void)
{
    memset(world.sent_bytes, 0, sizeof world.sent_bytes);
    machine_each (machine)
        start_command(machine);
}

/* In gradients, which have the size of the state. */
static double most_sent(void)
{
    uint64_t bytes = 0;
    machine_each (machine)
        bytes = MAX(bytes, world.sent_bytes[machine->number]);
    return (double)bytes / (4.0 * (double)world.elements);
}

static void await_step_of_first(uint64_t step)
{
    for (const uint64_t end = virtual_now() + PATIENCE; furthest_step() < step; task_sleep(20 * MS))
        if (virtual_now() > end)
            broken("no progress: no machine has step %" PRIu64, step);
}

/* Call it after start_all(). The second step must have all servers. */
static void check_servers_share_soon(uint64_t first_step)
{
    await_step_of_first(first_step + 2);
    machine_each (machine)
        if (!host_is_in_use(host_of(machine)))
            broken("one link: server %u is unused in the second step", machine->number);
}

/* The machines have the state in their memory, and at the restart on their disks. So a link carries
 * only the rest of a step, and the vote's upload. Returns the step that all servers have saved. */
static uint64_t check_crowd_leaves_in_parallel(void)
{
    task_sleep(any_below(3 * SECOND));
    const unsigned n_placements = world.n_placements;
    memset(world.sent_bytes, 0, sizeof world.sent_bytes);
    /* A worker that left before these announcements would expect the job to go on, and copy nothing. */
    machine_each (machine)
        machine->is_leaving = true;
    task_sleep(500 * MS);
    machine_each (machine)
        send_sigterm(machine);
    machine_each (machine)
        while (runs_worker(machine))
            task_sleep(100 * MS);
    const uint64_t step = furthest_step();
    bool have_left_together = true; /* else an early saver has served those still in their step */
    machine_each (machine) {
        have_left_together &= worker_of(machine)->step == step;
        if (host_of(machine)->rig != NULL && host_of(machine)->held_step != step)
            broken("lost steps: server %u lacks the last checkpoint", machine->number);
    }
    tell("the busiest link has sent %.1f gradients after SIGTERM", most_sent());
    /* A step that begins between two announcements moves to the servers that seem to stay. */
    const bool has_moved = world.n_placements > n_placements;
    if (have_left_together && !has_moved && most_sent() > 7)
        broken("one link: a machine has sent %.1f gradients after SIGTERM", most_sent());
    machine_each (machine)
        await_end_of(machine, PATIENCE);
    return step;
}

static bool has_any_computed(uint64_t step)
{
    machine_each (machine)
        if (world.computed[step][machine->number] > 0)
            return true;
    return false;
}

/* Most workers have loaded the state before the first gradient travels. */
static void check_crowd_loads_from_own_disks(uint64_t step)
{
    double sent = 0;
    memset(world.computed[step], 0, sizeof world.computed[step]);
    for (const uint64_t end = virtual_now() + PATIENCE; !has_any_computed(step);
         task_sleep(10 * MS)) {
        if (virtual_now() > end)
            broken("no progress: nobody computes after the restart");
        sent = most_sent();
    }
    if (sent > 2.5)
        broken("one link: a machine has sent %.1f states in a restart", sent);
}

/* The machine's first packets to the coordinator are lost, for less than the timeout. */
static void check_late_joiner_moves_nobody(void)
{
    const struct host *coordinator = leading_host();
    struct machine *joiner = &machines[(coordinator->number + 1) % world.n_hosts];
    send_sigterm(joiner);
    await_end_of(joiner, PATIENCE);
    erase_disk(joiner);
    paste_line(joiner);
    joiner->loading_time = 3 * SECOND;
    cut_paths(joiner->number, coordinator->number, 1);
    start_command(joiner);
    while (worker_of(joiner) == NULL && furthest_step() + 12 < world.steps)
        task_sleep(20 * MS);
    task_sleep(2 * SECOND);
    cut_paths(joiner->number, coordinator->number, -1);
    await_step_of_all(furthest_step() + 6);
    joiner->loading_time = machines[coordinator->number].loading_time;
    if (leading_host() != coordinator)
        broken("needless move: machine %u has moved the whole job", joiner->number);
}

/* The job would fit on all servers together, but could not recover from the loss of most of them. */
static void play_crowd_with_too_little_memory(void)
{
    world.is_too_large = true;
    must(setenv("GRADFOLD_PUSH_ALONE", "1", 1) == 0);
    machine_each (machine)
        host_of(machine)->memory_bytes = 7 * 4 * world.elements;
    start_all();
    for (const uint64_t end = virtual_now() + 60 * SECOND; virtual_now() < end; task_sleep(SECOND))
        if (furthest_step() > 0)
            broken("too large: the job trains, although it fits on no single server");
    machine_each (machine)
        if (runs_command(machine) && runs_worker(machine))
            broken("no progress: machine %u is not refused", machine->number);
}

void machines_play_crowd(void)
{
    plan_crowd();
    if (world.seed % 8 == 7) {
        play_crowd_with_too_little_memory();
        return;
    }
    start_all();
    check_servers_share_soon(0);
    world.kept_run = host_run(leading_host());
    await_step_of_all(5);
    if (world.seed % 2 == 0) /* after a restart, the coordinator would win each tie anyway */
        check_late_joiner_moves_nobody();
    const uint64_t saved_step = check_crowd_leaves_in_parallel();
    start_all();
    check_crowd_loads_from_own_disks(saved_step);
    check_servers_share_soon(saved_step);
    machine_each (machine)
        machine->loading_time = 0;
    play_faults();
    check_end();
}

/* -- Plots in which machines return with a stale disk -- */

#define TRAINING_TIME (300 * SECOND) /* is enough for one machine to do all steps */

static void plan_returns(void)
{
    plan_machines();
    if (behind_nat != NOBODY) /* the plots close ports themselves */
        machine_each (machine)
            if (machine->number != behind_nat)
                cut_paths(machine->number, behind_nat, -1);
    behind_nat = with_slow_link = NOBODY;
    world.has_unequal_arithmetic = true;
    world.checkpoint_every = 0;
    world.calls_finish = any_below(2) == 0;
    world.microbatches = 2;
    world.elements = 17000;
    machine_each (machine) {
        world.bytes_per_second[machine->number] = host_of(machine)->bytes_per_second = 2000000;
        machine->loading_time = SECOND + any_below(2) * any_below(4 * SECOND);
    }
}

static void close_port(const struct machine *closed, int change)
{
    tell("machine %u %s its port", closed->number, change > 0 ? "closes" : "opens");
    machine_each (other)
        if (other != closed)
            cut_paths(other->number, closed->number, change);
}

static void join_through(struct machine *machine, const struct machine *member)
{
    snprintf(machine->line, sizeof machine->line, ",%s", member->address);
    machine->secret = member->secret;
    start_command(machine);
}

static void await_state_on(const struct machine *machine)
{
    const uint64_t end = virtual_now() + PATIENCE;
    for (; worker_of(machine) == NULL || worker_of(machine)->run == 0; task_sleep(20 * MS))
        if (virtual_now() > end)
            broken("no progress: machine %u gets no state", machine->number);
}

static void await_result_on(const struct machine *machine)
{
    const uint64_t end = virtual_now() + PATIENCE;
    for (; !has_result(machine) || machine->script_ends == 0; task_sleep(100 * MS))
        if (virtual_now() > end)
            broken("no progress: machine %u gets no result", machine->number);
}

static void lose_power(struct machine *machine)
{
    if (runs_command(machine))
        kill_machine(machine, any_below(2) == 0);
}

/* Each machine joins the one before it, and may lose power as soon as the next has the state. So a
 * machine's last step need not include the machine that continues. Returns the last machine. */
static struct machine *pass_job_along(void)
{
    struct machine *last = &machines[world.n_hosts - 1];
    if (any_below(2) == 0) /* the next machine comes within step 0 */
        world.microbatch_time[0] = 10 * SECOND;
    if (any_below(3) == 0)
        close_port(last, 1);
    start_command(machines);
    await_state_on(machines);
    for (struct machine *next = machines + 1; next <= last; next++) {
        join_through(next, next - 1);
        await_state_on(next);
        task_sleep(any_below(2) * any_below(3 * SECOND));
        if (next == last || any_below(4) != 0)
            for (struct machine *earlier = machines; earlier < next; earlier++)
                lose_power(earlier);
        world.microbatch_time[0] = SECOND;
        task_sleep(any_below(3) * 7 * SECOND); /* two steps remove a member from the last step */
    }
    return last;
}

static void restart_in_any_order(const struct machine *except)
{
    const unsigned first = (unsigned)any_below(world.n_hosts);
    for (unsigned i = 0; i < world.n_hosts; i++) {
        struct machine *machine = &machines[(first + i) % world.n_hosts];
        if (machine != except)
            start_command(machine);
        task_sleep(any_below(2) * any_below(8 * SECOND));
    }
}

/* The last machine finishes the job. The others return while it evaluates its model, or after it has
 * ended. It may vanish at any moment, and run its command again. */
static void play_return_after_end(void)
{
    struct machine *last = pass_job_along();
    last->evaluation_time = any_below(2) * any_below(30 * SECOND);
    await_result_on(last);
    if (any_below(2) == 0)
        await_end_of(last, PATIENCE);
    restart_in_any_order(last);
    if (any_below(2) == 0)
        lose_power(last);
    if (!runs_command(last) && any_below(2) == 0)
        start_command(last);
    task_sleep(TRAINING_TIME);
}

/* All machines lose power before the end. When all have returned, they must finish the job. */
static void play_return_of_all(void)
{
    struct machine *last = pass_job_along();
    if (has_result(last))
        return;
    const bool has_checkpoint = host_training(host_of(last)) != NULL;
    lose_power(last);
    machine_each (machine)
        if (has_checkpoint && machine != last && any_below(3) == 0)
            erase_server_state(machine);
    restart_in_any_order(NULL);
    machine_each (machine)
        await_result_on(machine);
}

/* All machines are copies of the first one, which trains meanwhile. The last finishes the job after
 * the others have lost power. None of those may take another one for it. */
static void play_copies_of_first(void)
{
    struct machine *last = &machines[world.n_hosts - 1];
    start_command(machines);
    await_state_on(machines);
    for (struct machine *copy = machines + 1; copy <= last; copy++) {
        copy_disk(copy, machines);
        task_sleep(any_below(2) * any_below(SECOND));
        join_through(copy, machines);
    }
    machine_each (machine)
        await_state_on(machine);
    await_step_of_all(furthest_step() + 3);
    for (struct machine *machine = machines; machine < last; machine++)
        lose_power(machine);
    await_result_on(last);
    await_end_of(last, PATIENCE);
    restart_in_any_order(last);
    task_sleep(TRAINING_TIME);
}

/* A cluster manager gives one secret, and replaces the first machine. The second has the job, and
 * may come only while the first loads its model. No second run may begin. */
static void play_replaced_first(void)
{
    struct machine *first = machines, *second = machines + 1;
    first->has_given_secret = true;
    start_command(first);
    join_through(second, first);
    await_state_on(second);
    const uint64_t run = worker_of(second)->run;
    lose_power(first);
    const bool goes_on_alone = any_below(2) == 0;
    if (goes_on_alone)
        await_step_of_all(furthest_step() + 6);
    lose_power(second);
    erase_disk(first);
    if (any_below(2) == 0)
        give_new_address(first);
    first->loading_time = 20 * SECOND;
    start_command(first);
    task_sleep(any_below(15 * SECOND));
    join_through(second, first);
    task_sleep(TRAINING_TIME);
    if (worker_of(first) != NULL && worker_of(first)->run != 0 && worker_of(first)->run != run)
        broken("second run: machine %u has begun anew", first->number);
    if (goes_on_alone)
        await_result_on(second);
}

/* Some disks have an earlier job of the same name, which may be finished. The first machine of the
 * new job may have a closed port. The old disks must be refused as soon as it answers. */
static void play_earlier_job(void)
{
    struct machine *first = machines, *old_first = machines + 1;
    const int is_closed = any_below(4) != 0;
    old_first->secret = &secret_of_earlier_job;
    start_command(old_first);
    await_state_on(old_first);
    for (struct machine *old = old_first + 1; old < machines + world.n_hosts; old++) {
        join_through(old, old_first);
        await_state_on(old);
    }
    world.earlier_run = worker_of(old_first)->run;
    task_sleep(any_below(2) == 0 ? TRAINING_TIME : any_below(10 * SECOND));
    machine_each (machine)
        lose_power(machine);

    close_port(first, is_closed);
    first->loading_time += any_below(2) * 20 * SECOND;
    first->evaluation_time = 2 * TRAINING_TIME;
    start_command(first);
    for (struct machine *old = old_first; old < machines + world.n_hosts; old++)
        join_through(old, first);
    task_sleep(TRAINING_TIME);
    close_port(first, -is_closed);
    for (struct machine *old = old_first; old < machines + world.n_hosts; old++) {
        await_end_of(old, 60 * SECOND);
        if (!old->is_refused)
            broken("stale model: machine %u is not refused", old->number);
    }
    for (struct machine *old = old_first; old < machines + world.n_hosts; old++) {
        erase_disk(old);
        start_command(old);
        await_result_on(old);
    }
}

void machines_play_returns(void)
{
    static void (*const plots[])(void) = {play_return_after_end, play_return_after_end,
                                          play_return_of_all,    play_earlier_job,
                                          play_copies_of_first,  play_replaced_first};
    plan_returns();
    plots[any_below(sizeof plots / sizeof *plots)]();
}
