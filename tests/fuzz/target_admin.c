/* Sends bytes to the admin interface: request lines, escaped names and arguments.
 *
 * Input: a seed for the sizes of the writes (1 byte), and the bytes. Each answer must begin like
 * HTTP, and a JSON answer must be valid JSON. */
#include <errno.h>
#include <netinet/in.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include <jansson.h>

#include "admin/admin_internal.h"
#include "admin/history.h"
#include "core_rig.h"
#include "fuzz.h"

enum {
    ANSWERS_BYTES = 1 << 18
};

struct scene {
    uv_loop_t loop;
    struct rig rig;
    struct history *history;
    struct admin *admin;
    uv_mutex_t mutex;
    int fd;
    bool eof;
    size_t n;
    char answers[ANSWERS_BYTES + 1];
};

int LLVMFuzzerInitialize(int *argc, char ***argv)
{
    (void)argc;
    (void)argv;
    signal(SIGPIPE, SIG_IGN);
    return 0;
}

static void fill(void *context, struct admin_numbers *numbers)
{
    (void)context;
    *numbers = (struct admin_numbers){.now_ms = 0};
}

static void make_jobs(struct rig *rig)
{
    static const char *const names[] = {"a", "digits", "x.y_z-9"};
    static const uint64_t shape[] = {2, 3};
    static const struct node_spec nodes[] = {
        {"w.1", DTYPE_F32, shape, 2, true, 0, false, false, .rounding = ROUNDING_OFF},
        {"", DTYPE_I64, NULL, 0, false, 0, true, false, .rounding = ROUNDING_OFF}};
    for (size_t i = 0; i < 3; i++) {
        const struct part_spec spec = {
            .job = names[i], .name = "", .nodes = nodes, .n_nodes = i, .rules = rig_rules(2)};
        rig_create(rig, 0, &spec);
        must(core_find_job(rig->core, names[i]) != NULL);
    }
}

static void scene_begin(struct scene *s)
{
    const struct core_config config = rig_config();
    static const struct ip_address nobody = {.v4.sin_family = AF_INET, .length = sizeof nobody.v4};
    int fds[2];
    must(uv_loop_init(&s->loop) == 0);
    must(rig_init(&s->rig, &config));
    must((s->history = history_new(s->rig.core)) != NULL);
    make_jobs(&s->rig);
    history_add_event(s->history, job_main_part(core_next_job(s->rig.core, NULL)), "fuzz", "\"");
    must(uv_mutex_init(&s->mutex) == 0);
    must((s->admin = malloc(sizeof *s->admin)) != NULL);
    *s->admin = (struct admin){
        .config = {.mutex = &s->mutex,
                   .fill = fill,
                   .core = s->rig.core,
                   .history = s->history,
                   .version = "fuzz",
                   .kernels = "none",
                   .limits = {.connections = 8, .idle_s = 10, .request_ms = 60000, .stop_ms = 100}},
        .state = ADMIN_READY};
    must(http_start(s->admin, &s->loop) == 0);
    must(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0, fds) == 0);
    s->fd = fds[0];
    http_add(s->admin, fds[1],
             &(struct http_peer){.address = nobody, .entrance = ENTRANCE_EXTRA_ADDRESS});
}

static void scene_end(struct scene *s)
{
    close(s->fd);
    http_close(s->admin);
    uv_run(&s->loop, UV_RUN_DEFAULT);
    must(uv_loop_close(&s->loop) == 0);
    rig_free(&s->rig);
    history_free(s->history);
}

static void turn(struct scene *s)
{
    uv_run(&s->loop, UV_RUN_NOWAIT);
    while (!s->eof && s->n < ANSWERS_BYTES) {
        ssize_t n = recv(s->fd, s->answers + s->n, ANSWERS_BYTES - s->n, 0);
        if (n < 0 && errno == EAGAIN)
            return;
        s->eof = n <= 0;
        s->n += n > 0 ? (size_t)n : 0;
    }
    s->eof = true;
}

static void send_in_pieces(struct scene *s, struct span in, uint8_t seed)
{
    struct noise noise = {seed};
    for (unsigned stuck = 0; in.n > 0 && !s->eof && stuck < 50;) {
        size_t n = seed == 0 ? in.n : 1 + (size_t)noise_next(&noise) % 64;
        ssize_t sent = send(s->fd, in.at, n < in.n ? n : in.n, MSG_NOSIGNAL);
        if (sent < 0 && errno != EAGAIN)
            return;
        stuck = sent > 0 ? 0 : stuck + 1;
        input_take(&in, sent > 0 ? (size_t)sent : 0);
        turn(s);
    }
}

/* Checks the first answer if it is complete. An answer to HEAD has no body. */
static void check_answer(const struct scene *s)
{
    const char *end = strstr(s->answers, "\r\n\r\n");
    if (s->n == 0)
        return;
    must(s->n < 9 || strncmp(s->answers, "HTTP/1.", 7) == 0);
    const char *length = strstr(s->answers, "Content-Length: ");
    if (end == NULL || length == NULL || length > end)
        return;
    unsigned long n = strtoul(length + 16, NULL, 10);
    const char *json = strstr(s->answers, "application/json");
    if (json == NULL || json > end || strlen(end + 4) < n || end[4] != '{')
        return;
    json_error_t why;
    json_t *parsed = json_loadb(end + 4, n, 0, &why);
    must(parsed != NULL);
    json_decref(parsed);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n)
{
    struct scene *s = calloc(1, sizeof *s);
    struct span in = {data, n};
    must(s != NULL);
    uint8_t seed = input_u8(&in);
    scene_begin(s);
    send_in_pieces(s, in, seed);
    shutdown(s->fd, SHUT_WR);
    for (unsigned turns = 0; !s->eof && turns < 200; turns++)
        turn(s);
    check_answer(s);
    scene_end(s);
    free(s);
    return 0;
}
