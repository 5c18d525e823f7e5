/* Does everything that the server has acknowledged survive kill -9?
 *
 *   1. The test starts a gradfoldd with its default state directory, and four workers as threads.
 *   2. In each round a worker pushes tensors of several sizes. As soon as a push is acknowledged,
 *      the worker overwrites the tensor. So the server cannot get the values a second time.
 *      Every third round has several micro-batches. The server folds them early, and replaces them
 *      on the disk by their sums.
 *   3. All workers pull all sums, and check each element and each number of contributions. With
 *      shared memory, they look at the sums of the server for one more round, and check again.
 *   4. The test kills the server at random times and starts it again. One time in eight, it stops
 *      the server with SIGTERM instead.
 *   5. Further kills aim at the end of a round with micro-batches. They go on until the files of
 *      killed servers have shown both halves of the replacement: see enum moment.
 *   6. After the last kill the workers finish their round. The server must then free all memory of
 *      the deleted job. */
#include <arpa/inet.h>
#include <dirent.h>
#include <fcntl.h>
#include <getopt.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "gradfold/gradfold.h"
#include "gradfoldd.h"
#include "store/disk_log.h"
#include "store/entry.h"

enum {
    KILL_WORKERS = 4,
    KILL_NODES = 5,
    MICRO_BATCHES = 3,
    AIMED_HITS = 2, /* of each half of the replacement */
    AIMED_KILLS_MAX = 200,
    CALL_MS = 60000,
    STOP_ONE_IN = 8
};

/* Small bodies lie in the log, large ones in the file `tensors`. */
static const uint64_t elements[KILL_NODES] = {16, 1000, 14000, 40000, 700000};

/* How far a killed server was with replacing the pushes of a round by its sums. */
enum moment {
    MOMENT_BEFORE,   /* the file `tensors` has no sums */
    MOMENT_WRITTEN,  /* `tensors` has sums, or a part of them, but the log still needs the pushes */
    MOMENT_RECORDED, /* the log names the sums, so other bodies may overwrite the pushes */
    MOMENTS
};

struct killing {
    const char *program;
    unsigned kills;
    uint64_t seed;
    bool shared;           /* the workers share their tensors with the server */
    uint64_t pause_ms_max; /* between two kills */
    char folder[64];
    char address[32];
    char unix_path[80];
    pid_t pid;
    atomic_uint rounds_max;
    atomic_uint newest;
    atomic_uint finals;     /* acknowledged final pushes of all rounds */
    unsigned hits[MOMENTS]; /* of aimed kills */
    atomic_ulong audited;   /* elements */
    atomic_ulong wrong;
    atomic_ulong errors;
};

struct kill_worker {
    struct killing *k;
    unsigned number;
    gf_client *client;
    gf_buffer *buffers[KILL_NODES];
    float *sums[KILL_NODES];
    gf_view *view; /* of the round before, whose sums must not change */
    gf_gradient viewed[KILL_NODES];
    pthread_t thread;
};

/* -- Workers -- */

static unsigned batches_of(unsigned round)
{
    return round % 3 == 1 ? MICRO_BATCHES : 1;
}

/* Sums of 16 such numbers are exact. `sender` stands for a worker and a micro-batch. */
static float value_of(unsigned sender, unsigned round, unsigned node, uint64_t element)
{
    return (float)((sender * 7919 + round * 104729 + node * 31 + element * 17) % 1000003);
}

static float sum_of(unsigned round, unsigned node, uint64_t element)
{
    float sum = 0;
    for (unsigned sender = 0; sender < KILL_WORKERS * batches_of(round); sender++)
        sum += value_of(sender, round, node, element);
    return sum;
}

static void worker_error(struct kill_worker *w, unsigned round, const char *what, gf_error *error)
{
    atomic_fetch_add(&w->k->errors, 1);
    fprintf(stderr, "worker %u, round %u: %s: %s: %s\n", w->number, round, what,
            gf_code_name(error->code), error->message);
}

static gf_op *submit_node(struct kill_worker *w, unsigned round, unsigned batch, unsigned node)
{
    gf_error error;
    gf_op *op = NULL;
    float *data = gf_buffer_data(w->buffers[node]);
    const gf_tensor tensor = {
        .node = node, .dtype = GF_F32, .shape = &elements[node], .ndim = 1, .data = data};
    const gf_push_args args = {.size = sizeof args,
                               .job = "kill",
                               .round = round,
                               .worker = w->number,
                               .sequence = batch * KILL_NODES + node,
                               .final = node == KILL_NODES - 1 && batch == batches_of(round) - 1,
                               .checksum = (round + node) % 2 == 0,
                               .tensors = &tensor,
                               .n_tensors = 1,
                               .timeout_ms = CALL_MS};
    for (uint64_t i = 0; i < elements[node]; i++)
        data[i] = value_of(batch * KILL_WORKERS + w->number, round, node, i);
    if (gf_push_submit(w->client, &args, &op, &error) != GF_OK)
        worker_error(w, round, "submit", &error);
    return op;
}

static void push_all(struct kill_worker *w, unsigned round, unsigned batch)
{
    gf_op *ops[KILL_NODES];
    gf_error error;
    size_t i;
    /* The final push is the last one: a round with all workers' final pushes is closed. */
    for (unsigned node = 0; node + 1 < KILL_NODES; node++)
        ops[node] = submit_node(w, round, batch, node);
    for (unsigned left = KILL_NODES; left > 0; left--) {
        if (left == 1)
            ops[KILL_NODES - 1] = submit_node(w, round, batch, KILL_NODES - 1);
        if (gf_op_wait_any(ops, left == 1 ? KILL_NODES : KILL_NODES - 1, &i, &error) != GF_OK)
            return;
        if (gf_op_wait(ops[i], &error) != GF_OK)
            worker_error(w, round, "push", &error);
        memset(gf_buffer_data(w->buffers[i]), 0x7e, elements[i] * sizeof(float));
        gf_op_free(ops[i]);
        ops[i] = NULL;
    }
}

static void audit(struct kill_worker *w, unsigned round, const gf_gradient *gradients)
{
    unsigned long wrong = 0, audited = 0;
    for (unsigned node = 0; node < KILL_NODES; node++) {
        const float *sums = gradients[node].data;
        wrong += gradients[node].contributions != KILL_WORKERS * batches_of(round);
        for (uint64_t i = 0; i < elements[node]; i++)
            wrong += sums[i] != sum_of(round, node, i);
        audited += elements[node];
    }
    if (wrong > 0)
        fprintf(stderr, "worker %u, round %u: %lu elements are wrong\n", w->number, round, wrong);
    atomic_fetch_add(&w->k->wrong, wrong);
    atomic_fetch_add(&w->k->audited, audited);
}

static bool pull_all(struct kill_worker *w, unsigned round)
{
    gf_error error;
    gf_pull_result result = {.view = NULL};
    gf_gradient gradients[KILL_NODES];
    for (unsigned node = 0; node < KILL_NODES; node++)
        gradients[node] = (gf_gradient){.node = node,
                                        .dtype = GF_F32,
                                        .data = w->sums[node],
                                        .bytes = elements[node] * sizeof(float)};
    const gf_pull_args args = {.size = sizeof args,
                               .job = "kill",
                               .round = round,
                               .gradients = gradients,
                               .n_gradients = KILL_NODES,
                               .view = w->k->shared,
                               .timeout_ms = CALL_MS};
    if (gf_pull(w->client, &args, &result, &error) != GF_OK) {
        worker_error(w, round, "pull", &error);
        return false;
    }
    audit(w, round, gradients);
    if (w->view != NULL)
        audit(w, round - 1, w->viewed);
    gf_view_free(w->view);
    w->view = result.view;
    memcpy(w->viewed, gradients, sizeof gradients);
    return true;
}

static const gf_options client_options = {.size = sizeof client_options,
                                          .connect_timeout_ms = CALL_MS,
                                          .retry_min_ms = 1,
                                          .retry_max_ms = 30};

static void *worker_thread(void *arg)
{
    struct kill_worker *w = arg;
    struct killing *k = w->k;
    gf_options options = client_options;
    gf_error error;
    options.no_shared_memory = !k->shared;
    if (gf_connect(k->address, &options, &w->client, &error) != GF_OK) {
        worker_error(w, 0, "connect", &error);
        return NULL;
    }
    for (unsigned node = 0; node < KILL_NODES; node++) {
        w->sums[node] = malloc(elements[node] * sizeof(float));
        if (w->sums[node] == NULL || gf_buffer_new(w->client, elements[node] * sizeof(float),
                                                   &w->buffers[node], &error) != GF_OK)
            abort();
    }
    for (unsigned round = 0; round < atomic_load(&k->rounds_max); round++) {
        for (unsigned batch = 0; batch < batches_of(round); batch++)
            push_all(w, round, batch);
        atomic_fetch_add(&k->finals, 1);
        if (!pull_all(w, round))
            break;
        if (w->number == 0)
            atomic_store(&k->newest, round);
    }
    gf_view_free(w->view);
    for (unsigned node = 0; node < KILL_NODES; node++) {
        gf_buffer_free(w->buffers[node]);
        free(w->sums[node]);
    }
    gf_close(w->client);
    return NULL;
}

/* -- The server -- */

static void start_server(struct killing *k)
{
    k->pid = gradfoldd_spawn((const char *[]){
        k->program, "--listen", k->address, "--admin", "off", "--identity", k->folder, "--memory",
        "768MiB", "--log-level", "error", k->shared ? "--unix" : NULL, k->unix_path, NULL});
}

/* Returns false if the server has ended by itself, or not as it should. */
static bool end_server(struct killing *k, int number)
{
    int status = 0;
    kill(k->pid, number);
    waitpid(k->pid, &status, 0);
    k->pid = 0;
    /* A server that has just started does not handle SIGTERM yet. */
    if (status == 0 || (WIFSIGNALED(status) && WTERMSIG(status) == number))
        return true;
    fprintf(stderr, "gradfoldd ended with status %#x\n", (unsigned)status);
    return false;
}

/* A server that is started again needs the same port. No other process uses the address. */
static bool choose_port(struct killing *k)
{
    uint32_t own = INADDR_LOOPBACK + (1 + (uint32_t)getpid() % 65535) * 256; /* 127.x.y.1 */
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(own)};
    socklen_t length = sizeof address;
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    bool ok = fd >= 0 && bind(fd, (struct sockaddr *)&address, length) == 0 &&
              getsockname(fd, (struct sockaddr *)&address, &length) == 0;
    if (fd >= 0)
        close(fd);
    snprintf(k->address, sizeof k->address, "%s:%u", inet_ntoa(address.sin_addr),
             (unsigned)ntohs(address.sin_port));
    return ok;
}

static bool create_job(struct killing *k, gf_client **client)
{
    gf_error error;
    if (gf_connect(k->address, &client_options, client, &error) != GF_OK) {
        fprintf(stderr, "%s\n", error.message);
        return false;
    }
    gf_node nodes[KILL_NODES];
    for (unsigned node = 0; node < KILL_NODES; node++)
        nodes[node] = (gf_node){.dtype = GF_F32, .shape = &elements[node], .ndim = 1};
    const gf_job_args spec = {.size = sizeof spec,
                              .name = "kill",
                              .world_size = KILL_WORKERS,
                              .nodes = nodes,
                              .n_nodes = KILL_NODES,
                              .timeout_ms = CALL_MS};
    return gf_job_create(*client, &spec, NULL, &error) == GF_OK;
}

/* Returns the memory that the state still takes. remove: also deletes it. */
static uint64_t state_bytes(const struct killing *k, bool remove)
{
    char path[160];
    uint64_t bytes = 0;
    snprintf(path, sizeof path, "%s/state/%s", k->folder, k->address);
    DIR *names = opendir(path);
    for (const struct dirent *name; names != NULL && (name = readdir(names)) != NULL;) {
        struct stat file;
        if (name->d_name[0] == '.' || fstatat(dirfd(names), name->d_name, &file, 0) != 0)
            continue;
        bytes += (uint64_t)file.st_blocks * 512;
        if (remove)
            unlinkat(dirfd(names), name->d_name, 0);
    }
    if (names != NULL)
        closedir(names);
    if (remove)
        rmdir(path);
    return bytes;
}

static void remove_folder(const struct killing *k)
{
    char parent[80];
    snprintf(parent, sizeof parent, "%s/state", k->folder);
    state_bytes(k, true);
    rmdir(parent);
    unlink(k->unix_path);
    rmdir(k->folder);
}

/* Returns the number of servers that ended in another way than they should. */
static unsigned kill_often(struct killing *k)
{
    unsigned strange = 0;
    for (unsigned i = 0; i < k->kills; i++) {
        poll(NULL, 0, (int)(10 + random_below(&k->seed, k->pause_ms_max)));
        strange += !end_server(k, random_below(&k->seed, STOP_ONE_IN) == 0 ? SIGTERM : SIGKILL);
        start_server(k);
    }
    return strange;
}

/* -- Kills while sums replace pushes -- */

/* Searches a file of the state at each multiple of `step` bytes. */
static bool file_contains(const struct killing *k, const char *name, const void *wanted,
                          size_t bytes, size_t step)
{
    char path[192];
    struct stat file;
    bool contains = false;
    snprintf(path, sizeof path, "%s/state/%s/%s", k->folder, k->address, name);
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0 || fstat(fd, &file) != 0)
        abort();
    const size_t size = (size_t)file.st_size;
    char *data = mmap(NULL, size, PROT_READ, MAP_PRIVATE, fd, 0);
    close(fd);
    if (data == MAP_FAILED)
        return false;
    for (size_t at = 0; at + bytes <= size && !contains; at += step)
        contains = memcmp(data + at, wanted, bytes) == 0;
    munmap(data, size);
    return contains;
}

static enum moment moment_of_kill(const struct killing *k, unsigned round)
{
    const struct entry entry = {.kind = RECORD_SUMS, .part = 1, .round = round};
    const size_t skipped = offsetof(struct entry, kind);
    float sums[8]; /* the sums of a round begin with these */
    for (size_t i = 0; i < sizeof sums / sizeof *sums; i++)
        sums[i] = sum_of(round, 0, i);
    if (!file_contains(k, "tensors", sums, sizeof sums, DISK_BLOCK))
        return MOMENT_BEFORE;
    return file_contains(k, "log", (const char *)&entry + skipped, sizeof entry - skipped, skipped)
               ? MOMENT_RECORDED
               : MOMENT_WRITTEN;
}

/* Waits until the next round with micro-batches has all pushes. Returns false after a timeout. */
static bool await_micro_batches(struct killing *k, unsigned *round)
{
    const int64_t deadline_ms = now_ms() + CALL_MS;
    *round = atomic_load(&k->finals) / KILL_WORKERS;
    while (batches_of(*round) == 1)
        ++*round;
    while (atomic_load(&k->finals) / KILL_WORKERS <= *round && now_ms() < deadline_ms)
        poll(NULL, 0, 1);
    return atomic_load(&k->finals) / KILL_WORKERS > *round;
}

static bool has_hit_replacement(const struct killing *k)
{
    return k->hits[MOMENT_WRITTEN] >= AIMED_HITS && k->hits[MOMENT_RECORDED] >= AIMED_HITS;
}

/* The delay of a kill adapts to the machine. Returns what kill_often() returns. */
static unsigned kill_during_replacement(struct killing *k)
{
    unsigned strange = 0, round;
    uint64_t delay_us = 2000;
    for (unsigned i = 0; i < AIMED_KILLS_MAX && !has_hit_replacement(k); i++) {
        if (!await_micro_batches(k, &round))
            break;
        usleep((useconds_t)(delay_us / 2 + random_below(&k->seed, delay_us)));
        strange += !end_server(k, SIGKILL);
        const enum moment moment = moment_of_kill(k, round);
        const enum moment aim =
            k->hits[MOMENT_WRITTEN] < AIMED_HITS ? MOMENT_WRITTEN : MOMENT_RECORDED;
        k->hits[moment]++;
        /* The sums are also missing if later rounds have overwritten them. */
        const bool has_later_round = atomic_load(&k->finals) / KILL_WORKERS > round + 1;
        if (moment > aim || (moment == MOMENT_BEFORE && has_later_round))
            delay_us = delay_us / 2 + 1;
        else if (moment < aim && delay_us < 500000)
            delay_us *= 2;
        start_server(k);
    }
    printf("aimed kills: %u before the sums were written, %u before their record, %u after it\n",
           k->hits[MOMENT_BEFORE], k->hits[MOMENT_WRITTEN], k->hits[MOMENT_RECORDED]);
    return strange;
}

/* -- The test -- */

static bool run_all(struct killing *k)
{
    static struct kill_worker workers[KILL_WORKERS];
    gf_client *client = NULL;
    start_server(k);
    if (!create_job(k, &client))
        return false;
    atomic_store(&k->rounds_max, UINT32_MAX);
    for (unsigned i = 0; i < KILL_WORKERS; i++) {
        workers[i] = (struct kill_worker){.k = k, .number = i};
        pthread_create(&workers[i].thread, NULL, worker_thread, &workers[i]);
    }
    unsigned strange = kill_often(k);
    strange += kill_during_replacement(k);
    atomic_store(&k->rounds_max, atomic_load(&k->newest) + 4);
    for (unsigned i = 0; i < KILL_WORKERS; i++)
        pthread_join(workers[i].thread, NULL);
    bool deleted = gf_job_delete(client, "kill", NULL, CALL_MS, NULL) == GF_OK;
    gf_close(client);
    strange += !end_server(k, SIGTERM);
    uint64_t left = state_bytes(k, false);
    printf("%u kills, %u rounds, %lu elements audited, %lu wrong, %lu errors, %llu bytes left\n",
           k->kills, atomic_load(&k->rounds_max), atomic_load(&k->audited), atomic_load(&k->wrong),
           atomic_load(&k->errors), (unsigned long long)left);
    return deleted && strange == 0 && atomic_load(&k->wrong) == 0 && atomic_load(&k->errors) == 0 &&
           atomic_load(&k->audited) > 0 && left <= 4 << 20 && has_hit_replacement(k);
}

int main(int argc, char **argv)
{
    static const struct option options[] = {{"gradfoldd", required_argument, NULL, 'g'},
                                            {"kills", required_argument, NULL, 'k'},
                                            {"seed", required_argument, NULL, 's'},
                                            {"shared", no_argument, NULL, 'm'},
                                            {"disk", no_argument, NULL, 'd'},
                                            {NULL, 0, NULL, 0}};
    static struct killing k = {
        .kills = 100, .seed = 1, .pause_ms_max = 150, .folder = "/dev/shm/gradfold-kill-XXXXXX"};
    bool disk = !dev_shm_has_room();
    for (int option; (option = getopt_long(argc, argv, "", options, NULL)) != -1;) {
        if (option == 'g')
            k.program = optarg;
        else if (option == 'k')
            k.kills = (unsigned)strtoul(optarg, NULL, 10);
        else if (option == 's')
            k.seed = strtoull(optarg, NULL, 10);
        else if (option == 'm')
            k.shared = true;
        else if (option == 'd')
            disk = true;
        else
            return 2;
    }
    if (disk) { /* a start and a round take longer */
        snprintf(k.folder, sizeof k.folder, "/var/tmp/gradfold-kill-XXXXXX");
        k.pause_ms_max = 900;
        k.kills = (k.kills + 3) / 4;
    }
    if (k.program == NULL || mkdtemp(k.folder) == NULL || !choose_port(&k)) {
        fprintf(stderr, "kill: cannot start: --gradfoldd, %s or a free port is missing\n",
                k.folder);
        return 2;
    }
    snprintf(k.unix_path, sizeof k.unix_path, "%s/socket", k.folder);
    bool ok = run_all(&k);
    if (!ok && k.pid > 0)
        kill(k.pid, SIGKILL); /* does nothing if the server has ended */
    remove_folder(&k);
    printf("%d passed, %d failed\n", ok, !ok);
    return ok ? EXIT_SUCCESS : EXIT_FAILURE;
}
