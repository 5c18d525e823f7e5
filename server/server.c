/* The lifecycle of a server.
 *
 * 1. server_new() makes the core, the loops and the timers.
 * 2. server_start() locks the state, starts the I/O threads, opens the listeners, restores the state
 *    and writes the port file. During a long restart, clients are told its progress.
 * 3. server_stop() closes the listeners. The core refuses waiting requests and finishes accepted
 *    pushes.
 * 4. The core is idle, or STOP_MS have passed: all connections are closed.
 * 5. Everything is closed and the last fold has ended: memory is freed, and `stopped` is called.
 *
 * What can go wrong:
 *   2  an address is in use: server_start() returns an error, and the caller stops the server
 *   2  the state directory cannot be used: the same
 *   2  the state is damaged: its files are kept aside, and what is damaged is deleted. The caller
 *      makes a new server
 *   4  a fold takes long: step 5 waits for it */
#include "server.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/resource.h>
#include <unistd.h>

#include "core/elastic/members.h"
#include "root.h"
#include "tls/credentials.h"

enum {
    SECOND_MS = 1000,
    STOP_MS = 2000,
    QUIET_RESTART_MS = 500, /* for so long, clients wait for a restart without an answer */
    ANSWER_MS = 10,         /* later, the restart answers them so often */
    ANSWER_TURNS = 4,       /* of the loop, which a new connection needs for its answer */
    /* How long to wait for the earlier server to release the state directory. */
    STATE_WAIT_MS = 10000
};

/* -- New -- */

bool server_make_absolute(const char *path, char *absolute, size_t room)
{
    char folder[PATH_MAX] = "";
    bool relative = path[0] != '\0' && path[0] != '/';
    if (relative && !getcwd(folder, sizeof folder))
        return false;
    snprintf(absolute, room, "%s%s%s", folder, relative ? "/" : "", path);
    return true;
}

static uint64_t microseconds_since_1970(void)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return (uint64_t)now.tv_sec * 1000000 + (uint64_t)now.tv_nsec / 1000;
}

static bool make_core(struct server *s)
{
    const struct server_options *o = s->options;
    uint64_t hash_seed, uid_seed;
    if (!server_make_absolute(o->unix_path, s->unix_path, sizeof s->unix_path) ||
        getrandom(&hash_seed, sizeof hash_seed, 0) != sizeof hash_seed ||
        getrandom(&uid_seed, sizeof uid_seed, 0) != sizeof uid_seed)
        return false;
    s->id = (uint32_t)(uid_seed >> 32) | 1; /* a state directory has its own */
    s->handshakes.unknown.seed = s->handshakes.answered.seed = s->handshakes.returned.seed =
        hash_seed;
    s->buffers.bytes_max = o->shared_bytes;
    s->headers.bytes_max = o->connection_bytes;
    s->started_us = microseconds_since_1970();
    struct rlimit descriptors = {0};
    getrlimit(RLIMIT_NOFILE, &descriptors);
    struct core_config core = {
        .memory_bytes = o->job_bytes,
        .max_body_bytes = o->max_body_bytes,
        .job_timeout_ms = o->job_timeout_ms,
        .idle_ms = o->idle_ms,
        .hash_seed = hash_seed,
        .uid_seed = uid_seed,
        .fold_tasks = (unsigned)o->threads,
        .segments_max = descriptors.rlim_cur / DESCRIPTORS_PER_SEGMENT,
        .uses_segments = o->unix_path[0] != '\0',
        .is_of_member = o->is_of_member,
    };
    if (o->state_dir[0] != '\0') {
        const struct store_config config = server_store_config(o);
        s->store = store_new(o->state_dir, &config);
        if (!s->store)
            return false;
        core.records = true;
    }
    s->core = core_new(&core);
    s->history = o->serves_http ? history_new(s->core) : NULL;
    return s->core && (s->history || !o->serves_http);
}

/* As handshakes.pass_http. The admin server runs only on the first loop. */
static void server_pass_http(struct server *s, struct stream stream)
{
    uv_mutex_lock(&s->mutex);
    const bool is_taken = !s->stopping && s->n_passed_clients < PASSED_CLIENTS_MAX;
    if (is_taken) {
        s->passed_clients[s->n_passed_clients++] = stream;
        uv_async_send(&s->client_passed);
    }
    uv_mutex_unlock(&s->mutex);
    if (!is_taken)
        stream.transport->close(&stream);
}

/* Gives the passed clients to the admin server, or closes them if the server stops. */
static void server_on_client_passed(uv_async_t *async)
{
    struct server *s = async->data;
    struct stream streams[PASSED_CLIENTS_MAX];
    uv_mutex_lock(&s->mutex);
    const unsigned n = s->n_passed_clients;
    memcpy(streams, s->passed_clients, n * sizeof *streams);
    s->n_passed_clients = 0;
    uv_mutex_unlock(&s->mutex);
    for (unsigned i = 0; i < n; i++) {
        if (s->admin && !s->stopping)
            admin_take_client(s->admin, streams[i]);
        else
            streams[i].transport->close(&streams[i]);
    }
}

static void make_handles(struct server *s)
{
    uv_loop_t *loop = s->loops[0].uv;
    must(uv_async_init(loop, &s->wakeup, server_on_wakeup) == 0);
    must(uv_async_init(loop, &s->client_passed, server_on_client_passed) == 0);
    uv_timer_init(loop, &s->tick);
    uv_timer_init(loop, &s->stop_timer);
    uv_timer_init(loop, &s->second);
    uv_prepare_init(loop, &s->stop_check);
    s->wakeup.data = s->tick.data = s->stop_timer.data = s->stop_check.data = s->second.data = s;
    s->client_passed.data = s;
    s->handles = 6;
}

static void review_history(struct server *s, bool is_last)
{
    if (!s->history || !s->core)
        return;
    uv_mutex_lock(&s->mutex);
    history_review(s->history, server_now_ms(), is_last);
    uv_mutex_unlock(&s->mutex);
}

static void free_parts(struct server *s)
{
    writers_stop(s);
    review_history(s, true);
    loops_free(s);
    core_free(s->core);
    history_free(s->history);
    store_free(s->store);
    secrets_free(s);
    uv_cond_destroy(&s->writes);
    uv_mutex_destroy(&s->mutex);
    free(s);
}

struct server *server_new(uv_loop_t *loop, const struct server_options *options,
                          const char *kernels, struct log *log, void (*stopped)(void *ctx),
                          void *ctx)
{
    struct server *s = calloc(1, sizeof *s);
    if (!s)
        return NULL;
    s->options = options;
    s->kernels = kernels;
    s->log = log;
    s->stopped = stopped;
    s->ctx = ctx;
    s->wake_at_ms = NO_WAKE;
    list_init(&s->done_actions);
    list_init(&s->held);
    list_init(&s->tickets);
    must(uv_cond_init(&s->writes) == 0 && uv_mutex_init(&s->mutex) == 0); /* cannot fail on Linux */
    if (!make_core(s) || !loops_new(s, loop)) {
        free_parts(s);
        return NULL;
    }
    make_handles(s);
    s->handshakes.server = s;
    s->handshakes.local.has_strangers = options->has_strangers;
    s->handshakes.local.unix_path = s->unix_path[0] != '\0' ? s->unix_path : NULL;
    if (options->serves_http)
        s->handshakes.pass_http = server_pass_http;
    return s;
}

/* -- Start -- */

void server_numbers(void *server, struct admin_numbers *numbers)
{
    const struct server *s = server;
    *numbers =
        (struct admin_numbers){.now_ms = server_now_ms(),
                               .connections_max = s->options->max_connections,
                               .insecure = s->options->insecure,
                               .certificate_end_s = credentials_end_s(s->handshakes.credentials),
                               .has_state = s->store,
                               .state_restored_jobs = s->restored.jobs,
                               .state_restored_pushes = s->restored.pushes,
                               .state_deleted = s->handshakes.forgets};
    for (unsigned i = 0; i < s->n_loops; i++) {
        const struct net_counters *c = &s->loops[i].counters;
        numbers->connections += atomic_load(&c->connections_open);
        numbers->connections_accepted += counter_get(&c->connections_accepted);
        numbers->connections_refused += counter_get(&c->connections_refused);
        numbers->connections_timed_out += counter_get(&c->connections_timed_out);
        numbers->accept_pauses += counter_get(&c->accept_pauses);
        numbers->requests_received += counter_get(&c->requests_received);
        numbers->frames_malformed += counter_get(&c->frames_malformed);
        numbers->bytes_received += counter_get(&c->bytes_received);
        numbers->bytes_sent += counter_get(&c->bytes_sent);
        numbers->unauthenticated += counter_get(&c->unauthenticated);
        numbers->permission_denied += counter_get(&c->permission_denied);
    }
    numbers->state_full = numbers->now_ms < atomic_load(&s->store_full_until_ms);
    if (s->store)
        store_space(s->store, &numbers->state_free_bytes, &numbers->state_size_bytes);
}

static enum code open_store(struct server *s, struct error *error)
{
    const struct server_options *o = s->options;
    if (!s->store)
        return CODE_OK;
    /* Opening can take long: a different server may still use the directory, or there is much to
     * read. */
    log_info(s->log, LOG_GROUP_SERVER, "opening the state directory",
             LOG_TEXT("dir", o->state_dir));
    enum code code = history_check_format(o->state_dir, error);
    return code == CODE_OK ? store_open(s->store, o->state_dir, STATE_WAIT_MS, error) : code;
}

static void server_on_progress(void *server, unsigned percent)
{
    struct server *s = server;
    if (server_now_ms() < s->answer_at_ms)
        return;
    s->handshakes.restored_percent = percent;
    if (s->admin)
        admin_set_restored(s->admin, percent);
    for (unsigned turn = 0; turn < ANSWER_TURNS; turn++)
        uv_run(s->loops[0].uv, UV_RUN_NOWAIT);
    s->answer_at_ms = server_now_ms() + ANSWER_MS;
}

/* Continues with the state of an earlier server. */
static enum code restore_store(struct server *s, struct error *error)
{
    const struct server_options *o = s->options;
    const uint64_t start_ms = server_now_ms();
    if (!s->store)
        return CODE_OK;
    s->handshakes.is_restoring = true;
    s->answer_at_ms = start_ms + QUIET_RESTART_MS;
    s->store->on_progress = server_on_progress;
    s->store->context = s;
    const enum code code = store_restore(s->store, s->core, start_ms, &s->restored, error);
    s->state_is_restored = code == CODE_OK;
    s->state_is_broken = !s->state_is_restored;
    if (s->restored.is_repaired) {
        logging_repair(s, &s->restored, error);
        return code;
    }
    if (code == CODE_INTERNAL && store_put_aside(s->store)) {
        log_error(
            s->log, LOG_GROUP_SERVER,
            "cannot read the state: the server continues without its jobs. The damaged files are "
            "kept as 'log.damaged' and 'tensors.damaged' in the state directory",
            LOG_TEXT("dir", o->state_dir), LOG_TEXT("reason", error->message));
        return code;
    }
    if (code != CODE_OK) {
        error_prefix(error, "cannot restore the state directory '%.200s': ", o->state_dir);
        return error->code = code == CODE_INTERNAL ? CODE_UNAVAILABLE : code;
    }
    s->id = s->restored.server_id;
    logging_state(s, &s->restored, server_now_ms() - start_ms);
    if (s->history)
        history_open(s->history, o->state_dir, &s->mutex, server_now_ms());
    return code;
}

static enum code start_admin(struct server *s, struct error *error)
{
    struct admin_config config = {
        .core = s->core,
        .mutex = &s->mutex,
        .fill = server_numbers,
        .context = s,
        .history = s->history,
        .workers_address = s->options->n_listen > 0 ? &s->listen[0] : NULL,
        .log = s->log,
        .credentials = s->handshakes.credentials,
        .authenticator = s->handshakes.authenticator,
        .local_needs_token = s->handshakes.local_needs_token,
        .local = s->handshakes.local,
        .key = s->options->admin_key[0] ? s->options->admin_key : NULL,
        .version = GRADFOLD_VERSION,
        .kernels = s->kernels,
    };
    if (!s->options->serves_http)
        return CODE_OK;
    s->admin_address = s->options->admin;
    struct ip_address *extra = s->options->has_admin ? &s->admin_address : NULL;
    s->admin = admin_new(s->loops[0].uv, extra, &config, error);
    if (s->admin)
        return CODE_OK;
    if (extra)
        error_prefix(error, "cannot serve HTTP on %s, see --admin: ", extra->text);
    return error->code;
}

static enum code start_listeners(struct server *s, struct error *error)
{
    for (unsigned i = 0; i < s->options->n_listen; i++) {
        s->listen[i] = s->options->listen[i];
        if (net_listen(s->nets[0], &s->listen[i], error) != CODE_OK)
            return error->code;
    }
    if (s->options->unix_path[0] == '\0')
        return CODE_OK;
    return net_listen_unix(s->nets[0], s->options->unix_path, (mode_t)s->options->unix_mode, error);
}

/* Writes one line for each address. Readers see the whole file or none. */
static enum code write_port_file(const struct server *s, const char *path, struct error *error)
{
    char temporary[OPTIONS_PATH_MAX + 32];
    snprintf(temporary, sizeof temporary, "%s.%ld.new", path, (long)getpid());
    FILE *file = fopen(temporary, "we");
    if (!file)
        return error_system(error, "write port file '%s'", path);
    for (unsigned i = 0; i < s->options->n_listen; i++)
        fprintf(file, "listen %s\n", s->listen[i].text);
    if (s->options->has_admin)
        fprintf(file, "admin %s\n", s->admin_address.text);
    if (s->unix_path[0])
        fprintf(file, "unix %s\n", s->unix_path);
    if (fclose(file) == 0 && rename(temporary, path) == 0)
        return CODE_OK;
    error_system(error, "write port file '%s'", path);
    unlink(temporary);
    return error->code;
}

bool server_has_clients(struct server *s)
{
    unsigned open = 0;
    for (unsigned i = 0; i < s->n_loops; i++)
        open += atomic_load(&s->loops[i].counters.connections_open);
    return open > 0;
}

void server_set_dead_ranks(struct server *s, uint32_t *ranks, size_t n)
{
    atomic_store(&s->dead_ranks.ranks, ranks);
    atomic_store(&s->dead_ranks.n, n);
}

/* All machines of a job are connected to the server of each member, also those that have vanished. */
static bool is_needed(struct server *s)
{
    uv_mutex_lock(&s->mutex);
    const bool is_of_member = members_own(s->core).id != 0;
    const bool has_users = is_of_member && members_need_server(s->core, server_now_ms());
    uv_mutex_unlock(&s->mutex);
    return is_of_member ? has_users : server_has_clients(s);
}

/* Stops the server when nobody has needed it for the time of --idle-exit. That time is counted in
 * ticks of the timer, and not by the clock: during a pause of the process, clients give up their
 * connections, and they need a moment to make new ones. */
static void check_idle(struct server *s)
{
    s->idle_ms = is_needed(s) ? 0 : s->idle_ms + SECOND_MS;
    if (s->idle_ms >= s->options->idle_exit_ms)
        server_stop(s);
}

static void server_on_second(uv_timer_t *timer)
{
    struct server *s = timer->data;
    if (s->options->idle_exit_ms > 0)
        check_idle(s);
    server_refresh(s);
    secrets_check_folder(s);
    if (s->admin && !s->stopping)
        admin_set_state(s->admin, writers_hang(s) ? ADMIN_DISK_HANGS : ADMIN_READY);
    if (s->store)
        writers_check_directory(s);
    writers_write_records(s->loops);
    log_count(s->log);
    review_history(s, false);
}

enum code server_start(struct server *s, struct error *error)
{
    const char *port_file = s->options->port_file;
    uv_update_time(s->loops[0].uv);
    enum code code = secrets_open(s, error);
    if (code == CODE_OK)
        code = open_store(s, error);
    if (code == CODE_OK)
        code = loops_start(s, error);
    if (code == CODE_OK)
        code = start_listeners(s, error);
    if (code == CODE_OK)
        code = start_admin(s, error);
    if (code == CODE_OK)
        secrets_reserve_ports(s);
    if (code == CODE_OK)
        code = restore_store(s, error);
    if (code == CODE_OK)
        code = writers_start(s, error);
    if (code == CODE_OK) /* restored rounds can be due */
        server_submit(s->loops, &(struct event){.kind = EVENT_TICK});
    if (code == CODE_OK && port_file[0])
        code = write_port_file(s, port_file, error);
    if (code != CODE_OK)
        return code;
    s->handshakes.is_restoring = false;
    if (s->admin)
        admin_set_state(s->admin, ADMIN_READY);
    uv_timer_start(&s->second, server_on_second, SECOND_MS, SECOND_MS);
    logging_start(s);
    return CODE_OK;
}

bool server_turns(struct server *s)
{
    for (unsigned i = 0; i < s->n_loops; i++) {
        const struct io_loop *l = &s->loops[i];
        /* A restart does not repair a disk that hangs. /readyz reports it. */
        const bool writes = atomic_load(&l->counters.write_began_ms) != 0;
        if (!writes && counter_get(&l->counters.sweeps) == l->sweeps)
            return false;
    }
    for (unsigned i = 0; i < s->n_loops; i++)
        s->loops[i].sweeps = counter_get(&s->loops[i].counters.sweeps);
    return true;
}

/* -- Stop -- */

static void server_on_handle_closed(uv_handle_t *handle)
{
    struct server *s = handle->data;
    if (--s->handles > 0)
        return;
    void (*stopped)(void *ctx) = s->stopped;
    void *ctx = s->ctx;
    log_count(s->log);
    log_info(s->log, LOG_GROUP_SERVER, "stopped", LOG_NONE);
    free_parts(s);
    stopped(ctx);
}

/* Closes the last handles when everything else is closed. */
static void finish_stop(struct server *s)
{
    if (s->admin || !loops_closed(s) || uv_is_closing((uv_handle_t *)&s->tick))
        return;
    uv_close((uv_handle_t *)&s->wakeup, server_on_handle_closed);
    server_on_client_passed(&s->client_passed);
    uv_close((uv_handle_t *)&s->client_passed, server_on_handle_closed);
    uv_close((uv_handle_t *)&s->tick, server_on_handle_closed);
    uv_close((uv_handle_t *)&s->stop_timer, server_on_handle_closed);
    uv_close((uv_handle_t *)&s->second, server_on_handle_closed);
    uv_close((uv_handle_t *)&s->stop_check, server_on_handle_closed);
}

static void server_on_admin_closed(void *ctx)
{
    struct server *s = ctx;
    s->admin = NULL;
}

static void close_parts(struct server *s)
{
    if (s->closing)
        return;
    s->closing = true;
    if (s->admin)
        admin_stop(s->admin, server_on_admin_closed, s);
    loops_close(s);
}

static void server_on_stop_time(uv_timer_t *timer)
{
    close_parts(timer->data);
}

static bool core_is_idle(struct server *s)
{
    uv_mutex_lock(&s->mutex);
    bool idle = s->state_is_broken || core_idle(s->core);
    uv_mutex_unlock(&s->mutex);
    return idle;
}

/* Runs in each turn of the loop while the server stops. */
static void server_on_stop_check(uv_prepare_t *prepare)
{
    struct server *s = prepare->data;
    if (core_is_idle(s))
        close_parts(s);
    finish_stop(s);
}

void server_stop(struct server *s)
{
    if (s->stopping)
        return;
    uv_mutex_lock(&s->mutex);
    s->stopping = true;
    uv_mutex_unlock(&s->mutex);
    log_info(s->log, LOG_GROUP_SERVER, "stopping", LOG_NONE);
    if (s->admin)
        admin_set_state(s->admin, ADMIN_STOPPING);
    net_stop_listening(s->nets[0]);
    if (!s->state_is_broken)
        server_submit(s->loops, &(struct event){.kind = EVENT_STOP});
    uv_timer_start(&s->stop_timer, server_on_stop_time, STOP_MS, 0);
    uv_prepare_start(&s->stop_check, server_on_stop_check);
}
