/* Tests disk_store.c, disk_log.c, store/disk.c. */
/* A store on a disk: what a restart finds, and damage that it must not overlook. tests/power shows
 * that losses of power do no harm. */
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

#include "core/batch.h"
#include "core/part.h"
#include "core_rig.h"
#include "folder.h"
#include "store/disk_store.h"

enum {
    LARGE = 100000, /* elements; the body lies in the file `tensors` */
    SMALL = 100     /* the body lies in the log */
};

struct life {
    struct rig rig;
    struct store_summary summary;
    struct error error;
};

static enum code begin_with_sizes(struct life *l, const struct folder *f,
                                  const struct disk_store_sizes *sizes)
{
    struct store *store = disk_store_new(sizes);
    *l = (struct life){.summary.jobs = 0};
    rig_init_stored(&l->rig, rig_config_of(1 << 24), store);
    store->folder = dup(f->fd);
    assert_int_equal(store->calls->open(store, 0, &l->error), CODE_OK);
    return store_restore(store, l->rig.core, 1, &l->summary, &l->error);
}

static enum code begin(struct life *l, const struct folder *f)
{
    return begin_with_sizes(l, f, &disk_store_sizes_default);
}

static enum code last_code(struct life *l)
{
    return rig_last(&l->rig)->error.code;
}

static void run_tasks(struct life *l)
{
    struct disk_task task;
    enum disk_news news = DISK_NOTHING;
    while (news != DISK_FULL && disk_store_take_task(l->rig.store, &task)) {
        disk_task_run(&task);
        news = disk_store_end_task(l->rig.store, &task);
        assert_int_not_equal(news, DISK_BROKEN);
        if (news == DISK_SUMS_READY)
            rig_stored(&l->rig, task.copy);
    }
}

/* carries: the store needs the sums of all rounds. */
static void create_retaining(struct life *l, bool carries, uint32_t retain_rounds)
{
    static const uint64_t shapes[] = {LARGE, SMALL};
    struct node_spec nodes[2];
    for (int i = 0; i < 2; i++)
        nodes[i] = (struct node_spec){.name = "",
                                      .dtype = DTYPE_F32,
                                      .shape = &shapes[i],
                                      .ndim = 1,
                                      .requires_grad = true,
                                      .expected = carries};
    struct part_spec spec = {
        .job = "job", .name = "", .nodes = nodes, .n_nodes = 2, .rules = rig_rules(1)};
    spec.rules.carry = carries;
    spec.rules.retain_rounds = retain_rounds;
    rig_create(&l->rig, 0, &spec);
    assert_int_equal(last_code(l), CODE_OK);
}

static void create(struct life *l, bool carries)
{
    create_retaining(l, carries, 1);
}

/* Even sequence numbers go to the large node. Each push gets a batch of its own. */
static enum verdict push_to(struct life *l, uint64_t round, uint64_t sequence, bool final)
{
    const uint64_t node = sequence % 2;
    const uint64_t shape = node == 0 ? LARGE : SMALL;
    const struct contribution contribution = {
        .node = node, .dtype = DTYPE_F32, .shape = &shape, .ndim = 1};
    const struct push_offer offer = {.job = "job",
                                     .has_round = true,
                                     .round = round,
                                     .sequence = sequence,
                                     .weight = 1,
                                     .final = final,
                                     .contributions = &contribution,
                                     .n_contributions = 1,
                                     .body_bytes = shape * sizeof(float)};
    struct peer *peer = &l->rig.peers[0];
    uint64_t room;
    rig_forget(&l->rig);
    rig_offer(&l->rig, 0, &offer);
    if (peer->intake.state == INTAKE_GRANTED) {
        for (unsigned char *to; (to = body_room(&peer->intake, &room)) != NULL;) {
            memset(to, 0, room);
            body_received(&peer->intake, room);
        }
        while (!disk_store_keep_body(l->rig.store, peer, false))
            run_tasks(l);
        rig_step(&l->rig, (struct event){.kind = EVENT_BODY_COMPLETE, .peer = peer});
    }
    run_tasks(l);
    return rig_last(&l->rig)->verdict;
}

static enum verdict push(struct life *l, uint64_t sequence)
{
    enum verdict verdict = push_to(l, 0, sequence, false);
    assert_int_equal(last_code(l), CODE_OK);
    return verdict;
}

static void begin_with_pushes(struct life *l, const struct folder *f)
{
    assert_int_equal(begin(l, f), CODE_OK);
    assert_int_equal(l->summary.log_bytes, 0);
    create(l, false);
    assert_int_equal(push(l, 0), VERDICT_ACCEPTED);
    assert_int_equal(push(l, 1), VERDICT_ACCEPTED);
}

/* The end of a process that is killed: nothing more is written. */
static void stop(struct life *l)
{
    assert_false(l->rig.store_failed);
    rig_kill(&l->rig);
    rig_free(&l->rig);
}

static void accepted_pushes_are_there_after_a_restart(void **state)
{
    struct life l;
    begin_with_pushes(&l, *state);
    stop(&l);
    assert_int_equal(begin(&l, *state), CODE_OK);
    assert_int_equal(l.summary.jobs, 1);
    assert_int_equal(l.summary.pushes, 2);
    assert_int_equal(push(&l, 0), VERDICT_DUPLICATE);
    assert_int_equal(push(&l, 1), VERDICT_DUPLICATE);
    stop(&l);
}

/* The second restart reads the log that the first one has renewed. */
static void a_restart_repeats_the_early_folds(void **state)
{
    struct life l;
    struct core_stats was, is;
    struct disk_store_sizes sizes = disk_store_sizes_default;
    sizes.folded = UINT64_MAX;
    begin_with_pushes(&l, *state);
    for (uint64_t sequence = 2; sequence < 100; sequence++)
        push(&l, sequence);
    core_stats(l.rig.core, &was);
    assert_true(was.folds_early > 0);
    for (int restart = 0; restart < 2; restart++) {
        stop(&l);
        assert_int_equal(begin_with_sizes(&l, *state, &sizes), CODE_OK);
        core_stats(l.rig.core, &is);
        assert_int_equal(is.staging_used, was.staging_used);
        assert_int_equal(is.accumulators_used, was.accumulators_used);
    }
    stop(&l);
}

static void the_end_of_a_job_outlasts_its_round(void **state)
{
    struct life l;
    begin_with_pushes(&l, *state);
    rig_advance(&l.rig, 1);
    rig_end(&l.rig, 0, "job");
    for (uint64_t round = 0; round < 3; round++)
        rig_close(&l.rig, 0, "job", round);
    run_tasks(&l);
    stop(&l);
    assert_int_equal(begin(&l, *state), CODE_OK);
    assert_int_not_equal(core_find_job(l.rig.core, "job")->ended_ms, 0);
    stop(&l);
}

/* The store keeps the bodies of closed rounds, but they mean nothing to a user. */
static void only_pushes_of_open_rounds_count_as_restored(void **state)
{
    struct life l;
    begin_with_pushes(&l, *state);
    assert_int_equal(push_to(&l, 0, 2, true), VERDICT_ACCEPTED);
    assert_int_equal(push_to(&l, 1, 1, false), VERDICT_ACCEPTED);
    stop(&l);
    assert_int_equal(begin(&l, *state), CODE_OK);
    assert_int_equal(l.summary.pushes, 1);
    assert_int_equal(l.summary.push_bytes, SMALL * sizeof(float));
    stop(&l);
}

/* The nodes are read out one by one here, so no fold closes the round. */
static void sums_that_carry_on_do_not_fill_the_log(void **state)
{
    enum {
        ROUNDS = 12
    };
    const struct folder *f = *state;
    struct life l;
    struct stat log;
    assert_int_equal(begin(&l, f), CODE_OK);
    create(&l, true);
    for (uint64_t round = 0; round < ROUNDS; round++) {
        assert_int_equal(push_to(&l, round, 0, false), VERDICT_ACCEPTED);
        assert_int_equal(push_to(&l, round, 1, true), VERDICT_ACCEPTED);
    }
    assert_int_equal(fstatat(f->fd, "log", &log, 0), 0);
    assert_true((uint64_t)log.st_size < ROUNDS * LARGE * sizeof(float) / 2);
    stop(&l);
    assert_int_equal(begin(&l, f), CODE_OK);
    assert_int_equal(push_to(&l, ROUNDS, 0, false), VERDICT_ACCEPTED);
    stop(&l);
}

/* A limit for the length of files is like a full disk. */
static void a_full_disk_refuses_pushes_and_answers_the_rest(void **state)
{
    const struct folder *f = *state;
    struct life l;
    struct stat log;
    struct rlimit limit;
    uint64_t accepted = 0;
    begin_with_pushes(&l, f);
    signal(SIGXFSZ, SIG_IGN);
    assert_int_equal(getrlimit(RLIMIT_FSIZE, &limit), 0);
    assert_int_equal(fstatat(f->fd, "log", &log, 0), 0);
    const struct rlimit full = {.rlim_cur = (rlim_t)log.st_size, .rlim_max = limit.rlim_max};
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &full), 0);
    do
        push_to(&l, 0, 2 * accepted + 3, false);
    while (last_code(&l) == CODE_OK && ++accepted < 10000);
    assert_int_equal(last_code(&l), CODE_UNAVAILABLE);
    rig_delete(&l.rig, 0, "job");
    run_tasks(&l);
    assert_int_equal(last_code(&l), CODE_OK);
    assert_true(l.rig.store->progress->needed <= l.rig.store->progress->safe);

    assert_int_equal(setrlimit(RLIMIT_FSIZE, &limit), 0);
    assert_false(l.rig.store->calls->has_room(l.rig.store, 0));
    run_tasks(&l); /* looks for space again */
    create(&l, false);
    assert_int_equal(push(&l, 1), VERDICT_ACCEPTED);
    stop(&l);
    assert_int_equal(begin(&l, f), CODE_OK);
    assert_int_equal(l.summary.pushes, 1);
    stop(&l);
}

/* Each batch takes a block of the file, however few bytes its records have. */
static void short_batches_do_not_fill_the_disk(void **state)
{
    const struct folder *f = *state;
    struct disk_store_sizes sizes = disk_store_sizes_default;
    struct life l;
    struct stat log;
    sizes.ahead = 0;
    sizes.renew = 16 * DISK_BLOCK;
    assert_int_equal(begin_with_sizes(&l, f, &sizes), CODE_OK);
    create(&l, false);
    for (uint64_t round = 0; round < 64; round++) {
        rig_forget(&l.rig);
        rig_close(&l.rig, 0, "job", round);
        run_tasks(&l);
    }
    assert_int_equal(fstatat(f->fd, "log", &log, 0), 0);
    assert_in_range(log.st_size, 0, 2 * sizes.renew);
    stop(&l);
}

/* Clients can take all descriptors of the process for a while. */
static void the_old_log_goes_on_without_a_descriptor_for_a_new_one(void **state)
{
    struct disk_store_sizes sizes = disk_store_sizes_default;
    struct life l;
    struct rlimit limit;
    sizes.renew = 4 * DISK_BLOCK;
    assert_int_equal(begin_with_sizes(&l, *state, &sizes), CODE_OK);
    create(&l, false);
    assert_int_equal(getrlimit(RLIMIT_NOFILE, &limit), 0);
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &(struct rlimit){0, limit.rlim_max}), 0);
    for (uint64_t sequence = 1; sequence < 64; sequence += 2)
        assert_int_equal(push(&l, sequence), VERDICT_ACCEPTED);
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &limit), 0);
    stop(&l);
    assert_int_equal(begin(&l, *state), CODE_OK);
    assert_int_equal(l.summary.pushes, 32);
    stop(&l);
}

/* Creates a job, and writes one batch. Returns the task. */
static struct disk_task write_job(struct life *l, unsigned number)
{
    char name[16];
    struct disk_task task;
    snprintf(name, sizeof name, "job%u", number);
    rig_forget(&l->rig);
    rig_create(&l->rig, 0, &(struct part_spec){.job = name, .name = "", .rules = rig_rules(1)});
    assert_int_equal(last_code(l), CODE_OK);
    assert_true(disk_store_take_task(l->rig.store, &task));
    disk_task_run(&task);
    assert_int_equal(disk_store_end_task(l->rig.store, &task), DISK_MOVED);
    assert_true(l->rig.store->progress->needed <= l->rig.store->progress->safe);
    assert_in_range(task.bytes * !task.renews + task.early, 0, 2 * DISK_BLOCK);
    return task;
}

/* The log has 100 pushes, and its renewal has begun. Returns the number of jobs. */
static unsigned begin_with_renewal(struct life *l, const struct folder *f)
{
    struct disk_store_sizes sizes = disk_store_sizes_default;
    unsigned jobs = 1;
    sizes.renewed = DISK_BLOCK;
    sizes.renew = 110 * DISK_BLOCK; /* each batch takes a block */
    assert_int_equal(begin_with_sizes(l, f, &sizes), CODE_OK);
    create(l, false);
    for (uint64_t i = 0; i < 100; i++)
        push(l, 2 * i + 1);
    while (write_job(l, jobs++).early == 0)
        assert_in_range(jobs, 0, 20);
    return jobs;
}

static void expect_after_restart(struct life *l, const struct folder *f, unsigned jobs)
{
    stop(l);
    assert_int_equal(begin(l, f), CODE_OK);
    assert_int_equal(l->summary.jobs, jobs);
    assert_int_equal(l->summary.pushes, 100);
    stop(l);
}

static void records_become_safe_while_a_new_log_is_written(void **state)
{
    struct life l;
    unsigned jobs = begin_with_renewal(&l, *state);
    const unsigned before = jobs;
    while (!write_job(&l, jobs++).renews)
        assert_in_range(jobs, 0, before + 30);
    assert_true(jobs > before + 10);
    expect_after_restart(&l, *state, jobs);
}

/* A file system needs a third of a second to free a long log. */
static void no_batch_waits_until_the_old_log_is_freed(void **state)
{
    const struct folder *f = *state;
    struct life l;
    struct disk_task task;
    unsigned jobs = begin_with_renewal(&l, f);
    const int old = openat(f->fd, "log", O_RDONLY);
    const int closes = inotify_init1(IN_NONBLOCK);
    char path[64], event[256];
    snprintf(path, sizeof path, "/proc/self/fd/%d", old);
    assert_true(inotify_add_watch(closes, path, IN_DELETE_SELF) >= 0);
    close(old);
    while (!(task = write_job(&l, jobs++)).renews)
        assert_in_range(jobs, 0, 100);
    assert_int_equal(read(closes, event, sizeof event), -1);
    disk_task_clean_up(&task);
    assert_true(read(closes, event, sizeof event) > 0);
    close(closes);
    expect_after_restart(&l, f, jobs);
}

static void the_old_log_is_complete_while_a_new_one_is_written(void **state)
{
    struct life l;
    unsigned jobs = begin_with_renewal(&l, *state);
    assert_false(write_job(&l, jobs++).renews);
    expect_after_restart(&l, *state, jobs);
}

/* The log has 50 KiB, and a step copies less than one KiB of it. */
static void no_step_copies_the_whole_log(void **state)
{
    struct disk_store_sizes sizes = disk_store_sizes_default;
    struct life l;
    unsigned jobs = 1;
    sizes.renewed = DISK_BLOCK;
    sizes.renew = 110 * DISK_BLOCK;
    sizes.copied = 512;
    assert_int_equal(begin_with_sizes(&l, *state, &sizes), CODE_OK);
    create(&l, false);
    for (uint64_t i = 0; i < 100; i++)
        push(&l, 2 * i + 1);
    while (write_job(&l, jobs++).early == 0)
        assert_in_range(jobs, 0, 200);
    assert_true(jobs > 50);
    while (!write_job(&l, jobs++).renews)
        assert_in_range(jobs, 0, 300);
    expect_after_restart(&l, *state, jobs);
}

/* Else each of many small pushes in a row waits for megabytes of the new log. */
static void a_short_batch_gets_a_short_piece_of_the_new_log(void **state)
{
    struct disk_store_sizes sizes = disk_store_sizes_default;
    struct life l;
    struct disk_task task = {.renews = false};
    unsigned pieces = 0;
    sizes.renew = 1010 * DISK_BLOCK;
    sizes.copied = DISK_BLOCK;
    assert_int_equal(begin_with_sizes(&l, *state, &sizes), CODE_OK);
    create(&l, false);
    for (uint64_t i = 0; i < 1000; i++)
        push(&l, 2 * i + 1);
    unsigned jobs = 1;
    for (char name[16]; !task.renews; jobs++) {
        snprintf(name, sizeof name, "j%u", jobs);
        const struct part_spec spec = {.job = name, .name = "", .rules = rig_rules(1)};
        rig_forget(&l.rig);
        rig_create(&l.rig, 0, &spec);
        disk_store_note_request(l.rig.store, &(struct scope){"j", 1});
        assert_true(disk_store_take_task(l.rig.store, &task));
        disk_task_run(&task);
        assert_int_equal(disk_store_end_task(l.rig.store, &task), DISK_MOVED);
        assert_in_range(task.early, 0, 2 * DISK_BLOCK);
        pieces += task.early > 0;
    }
    disk_task_clean_up(&task);
    assert_true(pieces > 50); /* the pushes have 500 KiB */
    stop(&l);
    assert_int_equal(begin(&l, *state), CODE_OK);
    assert_int_equal(l.summary.jobs, jobs);
    assert_int_equal(l.summary.pushes, 1000);
    stop(&l);
}

/* The log and its next copy are in memory, and both get each record. */
static void a_token_adds_little_while_the_log_is_renewed(void **state)
{
    static const uint64_t shape[64];
    struct node_spec nodes[16];
    struct disk_store_sizes sizes = disk_store_sizes_default;
    struct life l;
    struct disk_task task = {.renews = false};
    uint64_t added = 0;
    sizes.renewed = DISK_BLOCK;
    sizes.turn = DISK_BLOCK / 2;
    sizes.renew = 1010 * DISK_BLOCK;
    sizes.copied = 512;
    assert_int_equal(begin_with_sizes(&l, *state, &sizes), CODE_OK);
    create(&l, false);
    for (uint64_t i = 0; i < 1000; i++)
        push(&l, 2 * i + 1);
    for (size_t i = 0; i < 16; i++)
        nodes[i] = (struct node_spec){.name = "", .dtype = DTYPE_F32, .shape = shape, .ndim = 64};
    const struct part_spec spec = {
        .job = "x", .name = "", .nodes = nodes, .n_nodes = 16, .rules = rig_rules(1)};
    while (!task.renews) {
        rig_forget(&l.rig);
        if (record_may_add(l.rig.store->progress, 0)) {
            rig_create(&l.rig, 0, &spec);
            assert_int_equal(last_code(&l), CODE_OK);
            disk_store_charge(l.rig.store, 0);
            rig_delete(&l.rig, 0, "x");
        }
        assert_true(disk_store_take_task(l.rig.store, &task));
        disk_task_run(&task);
        assert_int_equal(disk_store_end_task(l.rig.store, &task), DISK_MOVED);
        added += task.renews ? 0 : task.bytes;
    }
    disk_task_clean_up(&task);
    assert_in_range(added, 0, 400 << 10); /* the pushes have 500 KiB */
    assert_true(record_may_add(l.rig.store->progress, 0));
    stop(&l);
    assert_int_equal(begin(&l, *state), CODE_OK);
    assert_int_equal(l.summary.pushes, 1000);
    stop(&l);
}

static void a_renewal_gives_its_space_back_if_the_disk_is_full(void **state)
{
    const struct folder *f = *state;
    struct life l;
    struct stat new_log;
    struct rlimit limit;
    struct disk_task task;
    unsigned jobs = begin_with_renewal(&l, f);
    signal(SIGXFSZ, SIG_IGN);
    assert_int_equal(getrlimit(RLIMIT_FSIZE, &limit), 0);
    assert_true(disk_store_take_task(l.rig.store, &task));
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &(struct rlimit){0, limit.rlim_max}), 0);
    disk_task_run(&task);
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &limit), 0);
    assert_int_equal(disk_store_end_task(l.rig.store, &task), DISK_MOVED);
    assert_false(disk_store_has_task(l.rig.store));
    assert_int_equal(fstatat(f->fd, "log.new", &new_log, 0), 0);
    assert_int_equal(new_log.st_size, 0);
    while (!write_job(&l, jobs++).renews) /* the next attempt */
        assert_in_range(jobs, 0, 200);
    expect_after_restart(&l, f, jobs);
}

static void the_bodies_of_tokens_take_turns(void **state)
{
    const uint64_t shape = LARGE;
    const struct contribution contribution = {.dtype = DTYPE_F32, .shape = &shape, .ndim = 1};
    const int last = 3; /* the only peer with another token */
    struct life l;
    struct disk_task task;
    uint64_t room;
    struct scope first = {"job", 2}, other = {"job", 1};
    begin_with_pushes(&l, *state);
    if (record_owner(l.rig.store->progress, &first) == record_owner(l.rig.store->progress, &other))
        other.n = 3;
    for (int p = 0; p <= last; p++) {
        struct peer *peer = &l.rig.peers[p];
        rig_offer(&l.rig, p,
                  &(struct push_offer){.job = "job",
                                       .has_round = true,
                                       .sequence = 10 + (uint64_t)p,
                                       .weight = 1,
                                       .contributions = &contribution,
                                       .n_contributions = 1,
                                       .body_bytes = shape * sizeof(float)});
        assert_int_equal(peer->intake.state, INTAKE_GRANTED);
        peer->scope = p == last ? other : first;
        unsigned char *to = body_room(&peer->intake, &room);
        memset(to, 0, room);
        body_received(&peer->intake, room);
        assert_false(disk_store_keep_body(l.rig.store, peer, false));
    }
    for (int i = 0; i < 2; i++) {
        assert_true(disk_store_take_task(l.rig.store, &task));
        disk_task_run(&task);
        assert_int_equal(disk_store_end_task(l.rig.store, &task), DISK_BODY_READY);
    }
    assert_true(disk_store_keep_body(l.rig.store, &l.rig.peers[last], false));
    run_tasks(&l);
    for (int p = 0; p <= last; p++)
        rig_step(&l.rig, (struct event){.kind = EVENT_BODY_COMPLETE, .peer = &l.rig.peers[p]});
    stop(&l);
}

/* Makes a job that carries, with sums in round 0. Closes its rounds, while no task runs. */
static void close_rounds(struct life *l, uint64_t last)
{
    create(l, true);
    assert_int_equal(push_to(l, 0, 0, false), VERDICT_ACCEPTED);
    for (uint64_t round = 0; round <= last; round++) {
        rig_close(&l->rig, 0, "job", round);
        assert_int_equal(last_code(l), CODE_OK);
    }
}

/* Runs the batches that are due, and one piece. False: no piece was given. */
static bool writes_piece_at(struct life *l, uint64_t now_ms)
{
    struct disk_task task;
    do {
        disk_store_set_time(l->rig.store, now_ms);
        if (!disk_store_take_task(l->rig.store, &task))
            return false;
        disk_task_run(&task);
        assert_int_not_equal(disk_store_end_task(l->rig.store, &task), DISK_BROKEN);
    } while (task.body == NULL);
    return true;
}

static void sums_pause_for_a_token_that_waits_for_batches(void **state)
{
    const uint64_t pause_ms = DISK_PERIOD_MS - DISK_PAUSE_MS;
    const struct scope own = {"job", 0};
    struct scope other = {"job", 1};
    struct life l;
    uint64_t round = 1;
    struct disk_store_sizes sizes = disk_store_sizes_default;
    sizes.piece = sizes.turn = DISK_BLOCK;
    assert_int_equal(begin_with_sizes(&l, *state, &sizes), CODE_OK);
    close_rounds(&l, 0);
    struct store *store = l.rig.store;
    if (record_owner(store->progress, &own) == record_owner(store->progress, &other))
        other.n = 2;
    const struct {
        const struct scope *asks;
        uint64_t now_ms;
        bool writes;
    } steps[] = {{&other, pause_ms - DISK_LINGER_MS, true}, /* it is too early */
                 {&other, pause_ms, false},
                 {&own, pause_ms + 1, false}, /* own requests do not end the pause */
                 {NULL, pause_ms + DISK_LINGER_MS - 1, false},
                 {NULL, pause_ms + DISK_LINGER_MS + 1, true}, /* the other token has left */
                 {&own, pause_ms + DISK_LINGER_MS + 1, true}, /* a token that is alone */
                 {NULL, DISK_PERIOD_MS - 1, true},
                 {&other, DISK_PERIOD_MS - 1, false},
                 {&other, DISK_PERIOD_MS, true}}; /* the pause is over */
    for (size_t i = 0; i < sizeof steps / sizeof steps[0]; i++) {
        if (steps[i].asks != NULL) {
            rig_close(&l.rig, 0, "job", round++);
            disk_store_note_request(store, steps[i].asks);
        }
        assert_int_equal(writes_piece_at(&l, steps[i].now_ms), steps[i].writes);
        assert_true(disk_store_has_task(store));
    }
    run_tasks(&l);
    stop(&l);
}

static void records_pause_for_a_token_that_waits_for_batches(void **state)
{
    struct life l;
    struct disk_store_sizes sizes = disk_store_sizes_default;
    sizes.turn = 1;
    assert_int_equal(begin_with_sizes(&l, *state, &sizes), CODE_OK);
    struct store *store = l.rig.store;
    const struct scope other = {"other", 5};
    const unsigned heavy = (record_owner(store->progress, &other) + 1) % RECORD_OWNERS;
    create(&l, false);
    disk_store_charge(store, heavy);
    disk_store_note_request(store, &other);
    assert_false(writes_piece_at(&l, DISK_PERIOD_MS - 1));
    assert_false(record_may_add(store->progress, heavy));
    assert_true(disk_store_has_task(store)); /* so a writer will try again */
    assert_false(writes_piece_at(&l, DISK_PERIOD_MS));
    assert_true(record_may_add(store->progress, heavy));
    assert_false(disk_store_has_task(store));
    assert_int_equal(push_to(&l, 0, 0, false), VERDICT_ACCEPTED);
    stop(&l);
    assert_int_equal(begin(&l, *state), CODE_OK); /* the log has an empty batch */
    assert_int_equal(push_to(&l, 0, 0, false), VERDICT_DUPLICATE);
    stop(&l);
}

static void a_stop_leaves_many_closing_rounds_to_the_next_start(void **state)
{
    struct life l;
    assert_int_equal(begin(&l, *state), CODE_OK);
    close_rounds(&l, 9);
    rig_step(&l.rig, (struct event){.kind = EVENT_STOP});
    run_tasks(&l);
    assert_int_equal(l.rig.rounds_closed, 1);
    stop(&l);
    assert_int_equal(begin(&l, *state), CODE_OK);
    rig_advance(&l.rig, 1);
    run_tasks(&l);
    assert_int_equal(l.rig.rounds_closed, 9);
    stop(&l);
}

/* Otherwise a name could be chosen that shares the room of another token in each batch. */
static void each_start_gives_tokens_other_owners(void **state)
{
    unsigned owners[2][4];
    for (size_t i = 0; i < 2; i++) {
        struct life l;
        assert_int_equal(begin(&l, *state), CODE_OK);
        for (size_t n = 1; n <= 4; n++)
            owners[i][n - 1] = record_owner(l.rig.store->progress, &(struct scope){"job", n});
        stop(&l);
    }
    assert_memory_not_equal(owners[0], owners[1], sizeof owners[0]);
}

static void change_byte(const struct folder *f, const char *name, off_t at)
{
    unsigned char byte;
    int fd = openat(f->fd, name, O_RDWR);
    assert_int_equal(pread(fd, &byte, 1, at), 1);
    byte ^= 1;
    assert_int_equal(pwrite(fd, &byte, 1, at), 1);
    close(fd);
}

static void assert_refused(const struct folder *f, const char *why)
{
    struct life l;
    assert_int_equal(begin(&l, f), CODE_INTERNAL);
    if (strstr(l.error.message, why) == NULL)
        fail_msg("'%s' does not contain '%s'", l.error.message, why);
    stop(&l);
}

static void a_damaged_body_is_refused(void **state)
{
    struct life l;
    begin_with_pushes(&l, *state);
    stop(&l);
    change_byte(*state, "tensors", 5000);
    assert_refused(*state, "cannot read a body at byte 0 of the file 'tensors': its hash is wrong");
    change_byte(*state, "tensors", 5000); /* the refused server has not changed anything */
    assert_int_equal(begin(&l, *state), CODE_OK);
    stop(&l);
}

/* -- Folds that a restart leaves to the steps -- */

/* Returns the task of the first fold, which has not run. */
static struct fold_task *restart_without_folds(struct life *l, const struct folder *f)
{
    struct disk_store_sizes sizes = disk_store_sizes_default;
    struct core_stats stats;
    sizes.folded = 0;
    assert_int_equal(begin_with_sizes(l, f, &sizes), CODE_OK);
    core_stats(l->rig.core, &stats);
    assert_int_equal(stats.folds, 0);
    assert_true(stats.staging_used < LARGE);
    l->rig.hold_folds = true;
    rig_advance(&l->rig, 1);
    assert_false(list_empty(&l->rig.folds));
    return list_entry(l->rig.folds.next, struct action, link)->task;
}

static void close_one_round(struct life *l, const struct folder *f)
{
    begin_with_pushes(l, f);
    assert_int_equal(push_to(l, 0, 2, true), VERDICT_ACCEPTED);
    stop(l);
}

static void a_round_that_was_closed_is_folded_after_the_start(void **state)
{
    struct life l;
    close_one_round(&l, *state);
    restart_without_folds(&l, *state);
    assert_int_equal(push_to(&l, 0, 2, true), VERDICT_DUPLICATE);
    assert_int_equal(push_to(&l, 1, 1, false), VERDICT_ACCEPTED);
    rig_forget(&l.rig);
    rig_pull(&l.rig, 1, &(struct pull_offer){.job = "job", .has_round = true, .wait_ms = 1000});
    assert_int_equal(l.rig.n_replies, 0);
    rig_run_folds(&l.rig);
    assert_int_equal(last_code(&l), CODE_OK);
    assert_int_equal(rig_last(&l.rig)->contributions[0], 2);
    assert_int_equal(l.rig.rounds_closed, 0); /* the history has the round already */
    assert_false(disk_store_has_task(l.rig.store));
    stop(&l);
}

static void a_pull_without_a_number_waits_for_the_round_that_was_the_newest(void **state)
{
    struct life l;
    assert_int_equal(begin(&l, *state), CODE_OK);
    create_retaining(&l, false, 3);
    for (uint64_t round = 0; round < 3; round++)
        assert_int_equal(push_to(&l, round, 0, true), VERDICT_ACCEPTED);
    stop(&l);
    restart_without_folds(&l, *state);
    rig_run_fold(&l.rig);
    rig_pull(&l.rig, 1, &(struct pull_offer){.job = "job", .wait_ms = 1000});
    rig_run_folds(&l.rig);
    assert_int_equal(last_code(&l), CODE_OK);
    assert_int_equal(rig_last(&l.rig)->round, 2);
    stop(&l);
}

static void a_damaged_body_that_the_restart_has_not_read_deletes_its_job(void **state)
{
    struct life l;
    close_one_round(&l, *state);
    change_byte(*state, "tensors", 5000);
    restart_without_folds(&l, *state);
    rig_pull(&l.rig, 1, &(struct pull_offer){.job = "job", .has_round = true, .wait_ms = 1000});
    rig_run_folds(&l.rig);
    rig_advance(&l.rig, 1);
    assert_int_equal(last_code(&l), CODE_NOT_FOUND);
    assert_null(core_find_job(l.rig.core, "job"));
    stop(&l);
}

/* To read a mapping behind the end of its file would end the process, as an I/O error does. */
static void a_body_that_cannot_be_read_deletes_its_job(void **state)
{
    const struct folder *f = *state;
    struct life l;
    if (madvise(NULL, 0, MADV_POPULATE_READ) != 0)
        skip();
    close_one_round(&l, f);
    restart_without_folds(&l, f);
    close(openat(f->fd, "tensors", O_WRONLY | O_TRUNC));
    rig_run_folds(&l.rig);
    rig_advance(&l.rig, 1);
    assert_null(core_find_job(l.rig.core, "job"));
    stop(&l);
}

static void a_body_behind_the_end_of_the_file_is_refused(void **state)
{
    const struct folder *f = *state;
    struct disk_store_sizes sizes = disk_store_sizes_default;
    struct life l;
    sizes.folded = 0;
    close_one_round(&l, f);
    close(openat(f->fd, "tensors", O_WRONLY | O_TRUNC));
    assert_int_equal(begin_with_sizes(&l, f, &sizes), CODE_INTERNAL);
    rig_free(&l.rig);
}

static void a_stop_or_a_deletion_ends_a_fold_that_reads_the_file(void **state)
{
    struct life l;
    close_one_round(&l, *state);
    for (int deletes = 0; deletes < 2; deletes++) {
        struct fold_task *task = restart_without_folds(&l, *state);
        if (deletes)
            rig_delete(&l.rig, 0, "job");
        else
            rig_step(&l.rig, (struct event){.kind = EVENT_STOP});
        assert_true(task->batch->failed);
        rig_run_folds(&l.rig);
        rig_advance(&l.rig, 1000);
        assert_true(core_idle(l.rig.core));
        rig_free(&l.rig);
    }
}

/* The blocks of the log: its head, an empty batch, the job, and the two pushes. */
static void only_the_last_batch_may_be_incomplete(void **state)
{
    struct life l, next;
    begin_with_pushes(&l, *state);
    change_byte(*state, "log", 3 * DISK_BLOCK + 100);
    assert_refused(*state, "the file 'log' is damaged at byte 12288");
    change_byte(*state, "log", 3 * DISK_BLOCK + 100);
    change_byte(*state, "log", 4 * DISK_BLOCK + 100);
    assert_int_equal(begin(&next, *state), CODE_OK);
    assert_true(next.summary.dropped);
    assert_int_equal(next.summary.pushes, 1);
    stop(&next);
    stop(&l);
}

static fsblkcnt_t free_mebibytes = 1 << 20;

/* Replaces the function of the C library. */
int fstatvfs(int fd, struct statvfs *system)
{
    (void)fd;
    *system = (struct statvfs){.f_bavail = free_mebibytes, .f_frsize = 1 << 20};
    return 0;
}

/* Otherwise a client could fill the disk with gaps that are too short for later bodies. */
static void gaps_take_no_space_if_the_disk_is_half_full(void **state)
{
    const struct folder *f = *state;
    struct life l;
    struct stat before, after;
    begin_with_pushes(&l, f);
    for (uint64_t sequence = 2; sequence < 20; sequence += 2)
        push(&l, sequence);
    assert_int_equal(fstatat(f->fd, "tensors", &before, 0), 0);
    free_mebibytes = 1;
    for (uint64_t round = 0; round < 3; round++)
        push_to(&l, round, 100, true);
    free_mebibytes = 1 << 20;
    assert_int_equal(fstatat(f->fd, "tensors", &after, 0), 0);
    assert_true(after.st_blocks < before.st_blocks / 2);
    stop(&l);
    assert_int_equal(begin(&l, f), CODE_OK);
    assert_int_equal(push_to(&l, 2, 100, true), VERDICT_DUPLICATE);
    stop(&l);
}

/* All clients wait for the end of a batch, and a hole can take a millisecond. */
static void holes_are_punched_by_tasks(void **state)
{
    const struct folder *f = *state;
    struct life l;
    struct disk_task batch;
    struct stat file;
    begin_with_pushes(&l, f);
    rig_delete(&l.rig, 0, "job");
    assert_true(disk_store_take_task(l.rig.store, &batch));
    disk_task_run(&batch);
    free_mebibytes = 0;
    assert_int_equal(disk_store_end_task(l.rig.store, &batch), DISK_MOVED);
    free_mebibytes = 1 << 20;
    assert_int_equal(fstatat(f->fd, "tensors", &file, 0), 0);
    assert_true(file.st_blocks * 512 >= LARGE * 4);
    run_tasks(&l);
    assert_int_equal(fstatat(f->fd, "tensors", &file, 0), 0);
    assert_true(file.st_blocks * 512 < LARGE);
    stop(&l);
}

enum {
    MANY = 40000,
    RANGE = 64 * 1024
};

/* Returns a range of the file `tensors`. The tasks end without writing anything. */
static struct stored_body *new_range(struct life *l, uint64_t bytes)
{
    static unsigned char data[80 * RANGE];
    const struct part *part = job_next_part(core_find_job(l->rig.core, "job"), NULL);
    struct sums_copy copy = {.round = round_open(part), .data = data, .bytes = bytes};
    struct disk_task task;
    assert_false(disk_store_keep_sums(l->rig.store, &copy));
    while (disk_store_take_task(l->rig.store, &task))
        disk_store_end_task(l->rig.store, &task);
    return copy.stored.sums;
}

static void write_sums(struct life *l, enum record_kind kind, uint64_t part,
                       const struct stored_body *stored)
{
    struct record record = {.kind = kind, .part = part, .sums.stored = stored};
    struct list all;
    list_init(&all);
    list_append(&all, &record.link);
    assert_true(store_write(l->rig.store, &all));
}

/* The second loop has half as many records as the first. A walk would make it far dearer. */
static void a_record_does_not_visit_the_bodies_that_stay(void **state)
{
    struct life l;
    begin_with_pushes(&l, *state);
    const clock_t start = clock();
    for (int i = 0; i < MANY; i++)
        write_sums(&l, RECORD_SUMS, 1, new_range(&l, RANGE));
    const clock_t middle = clock();
    for (uint64_t i = 1; i < MANY / 4; i++) {
        write_sums(&l, RECORD_SUMS, 1 + (i << 20), NULL);
        write_sums(&l, RECORD_RESTS, 1, new_range(&l, RANGE));
    }
    assert_in_range(clock() - middle, 0, 20 * (middle - start));
    stop(&l);
}

static void the_only_gap_that_fits_is_found_at_once(void **state)
{
    static struct stored_body *ranges[2 * MANY];
    struct life l;
    begin_with_pushes(&l, *state);
    for (int i = 0; i < 2 * MANY; i++)
        ranges[i] = new_range(&l, RANGE + (i % 2 == 0 ? 0 : RANGE / 2));
    const uint64_t gap = ranges[MANY - 1]->offset;
    for (int i = 0; i < 2 * MANY; i++)
        if (i % 2 == 1 || i == MANY)
            disk_store_forget_sums(l.rig.store, (struct stored_sums){.sums = ranges[i]});
    const uint64_t end = ranges[2 * MANY - 2]->offset;
    assert_int_equal(new_range(&l, 2 * RANGE)->offset, gap);
    assert_int_equal(new_range(&l, 2 * RANGE)->offset, gap + 2 * RANGE);
    assert_true(new_range(&l, 2 * RANGE)->offset > end);
    stop(&l);
}

/* Else a client could move the end of the file up to the limit of the file system. */
static void a_file_that_is_mostly_gaps_does_not_grow(void **state)
{
    static struct stored_body *ranges[MANY];
    struct life l;
    begin_with_pushes(&l, *state);
    for (int i = 0; i < MANY; i++)
        ranges[i] = new_range(&l, RANGE);
    for (int i = MANY / 20; i < MANY - 1; i++)
        disk_store_forget_sums(l.rig.store, (struct stored_sums){.sums = ranges[i]});
    assert_true(new_range(&l, RANGE)->offset < ranges[MANY - 1]->offset);
    stop(&l);
}

/* Each large body is longer than the one before, and leaves when a small one has come. */
static void small_bodies_cannot_move_the_end_of_the_file(void **state)
{
    struct life l;
    uint64_t end = 0;
    begin_with_pushes(&l, *state);
    for (uint64_t i = 0; i < 100; i++) {
        struct stored_body *large = new_range(&l, 64 * RANGE + i * DISK_BLOCK);
        end = large->offset > end ? large->offset : end;
        new_range(&l, RANGE);
        disk_store_forget_sums(l.rig.store, (struct stored_sums){.sums = large});
    }
    assert_in_range(end, 0, 4 * 64 * RANGE);
    stop(&l);
}

int main(void)
{
#define WRITTEN_TEST(test) cmocka_unit_test_setup_teardown(test, folder_setup, folder_teardown)
    const struct CMUnitTest tests[] = {
        WRITTEN_TEST(accepted_pushes_are_there_after_a_restart),
        WRITTEN_TEST(a_restart_repeats_the_early_folds),
        WRITTEN_TEST(the_end_of_a_job_outlasts_its_round),
        WRITTEN_TEST(only_pushes_of_open_rounds_count_as_restored),
        WRITTEN_TEST(sums_that_carry_on_do_not_fill_the_log),
        WRITTEN_TEST(a_full_disk_refuses_pushes_and_answers_the_rest),
        WRITTEN_TEST(short_batches_do_not_fill_the_disk),
        WRITTEN_TEST(the_old_log_goes_on_without_a_descriptor_for_a_new_one),
        WRITTEN_TEST(records_become_safe_while_a_new_log_is_written),
        WRITTEN_TEST(the_old_log_is_complete_while_a_new_one_is_written),
        WRITTEN_TEST(each_start_gives_tokens_other_owners),
        WRITTEN_TEST(no_batch_waits_until_the_old_log_is_freed),
        WRITTEN_TEST(no_step_copies_the_whole_log),
        WRITTEN_TEST(a_token_adds_little_while_the_log_is_renewed),
        WRITTEN_TEST(a_short_batch_gets_a_short_piece_of_the_new_log),
        WRITTEN_TEST(a_renewal_gives_its_space_back_if_the_disk_is_full),
        WRITTEN_TEST(the_bodies_of_tokens_take_turns),
        WRITTEN_TEST(sums_pause_for_a_token_that_waits_for_batches),
        WRITTEN_TEST(records_pause_for_a_token_that_waits_for_batches),
        WRITTEN_TEST(a_stop_leaves_many_closing_rounds_to_the_next_start),
        WRITTEN_TEST(a_damaged_body_is_refused),
        WRITTEN_TEST(a_round_that_was_closed_is_folded_after_the_start),
        WRITTEN_TEST(a_damaged_body_that_the_restart_has_not_read_deletes_its_job),
        WRITTEN_TEST(a_body_that_cannot_be_read_deletes_its_job),
        WRITTEN_TEST(a_body_behind_the_end_of_the_file_is_refused),
        WRITTEN_TEST(a_stop_or_a_deletion_ends_a_fold_that_reads_the_file),
        WRITTEN_TEST(a_pull_without_a_number_waits_for_the_round_that_was_the_newest),
        WRITTEN_TEST(only_the_last_batch_may_be_incomplete),
        WRITTEN_TEST(gaps_take_no_space_if_the_disk_is_half_full),
        WRITTEN_TEST(holes_are_punched_by_tasks),
        WRITTEN_TEST(a_record_does_not_visit_the_bodies_that_stay),
        WRITTEN_TEST(the_only_gap_that_fits_is_found_at_once),
        WRITTEN_TEST(small_bodies_cannot_move_the_end_of_the_file),
        WRITTEN_TEST(a_file_that_is_mostly_gaps_does_not_grow),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
