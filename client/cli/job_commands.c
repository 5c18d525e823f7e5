/* gradfoldctl describe, delete, jobs and ping, and how a command connects. */
#include <inttypes.h>
#include <string.h>

#include "base/servers.h"
#include "base/settings.h"
#include "command.h"
#include "ended_jobs.h"
#include "interrupt.h"
#include "job_parts.h"
#include "job_settings.h"
#include "storage/checkpoint_folder.h"
#include "weight_arrays.h"

/* -- Connections. All functions print their errors. -- */

/* The token of the job's server on this machine also fits the servers of the other members. */
static bool connect_with_own_token(const char *address, const char *job, gf_options options,
                                   gf_client **client)
{
    struct running_servers running;
    char token[TOKEN_TEXT_MAX];
    running_servers_find(&running);
    const struct running_server *server = running_server_at(&running, address);
    if (server == NULL)
        server = running_server_of_job(&running, job);
    options.token = token;
    if (server != NULL && own_token_read(server, token)) {
        if (gf_connect(address, &options, client, NULL) == GF_OK)
            return true;
    }
    if (!own_token_read(NULL, token))
        return false;
    return gf_connect(address, &options, client, NULL) == GF_OK;
}

/* address: one server or a list. job: NULL if the command names none. */
static enum exit_status connect_to(const char *address, const char *job,
                                   const struct command_line *line, gf_client **client)
{
    const uint32_t timeout_ms = (uint32_t)command_line_number(line, "timeout");
    gf_options options = {
        .size = sizeof options,
        .connect_timeout_ms = timeout_ms < 5000 ? timeout_ms : 0,
        .call_timeout_ms = timeout_ms,
        .name = "gradfoldctl",
    };
    gf_error error;
    gf_code code = gf_connect(address, &options, client, &error);
    if (code == GF_UNAUTHENTICATED && connect_with_own_token(address, job, options, client))
        return STATUS_DONE;
    if (code == GF_INVALID_ARGUMENT)
        return print_failure(STATUS_USAGE, "%s", error.message);
    return print_call(code, &error, NULL, "connect to", address);
}

/* Returns false if the command is not about a job of `gradfold worker` on this machine. */
static bool find_job_directory(const struct command_line *line, const char *job,
                               struct job_directory *directory)
{
    struct running_servers running;
    struct job_directories directories;
    running_servers_find(&running);
    if (!command_means_own_servers(line, &running))
        return false;
    const struct running_server *server = running_server_of_job(&running, job);
    job_directories_find(&directories, job);
    if (server == NULL && directories.n == 0)
        return false;
    *directory = server != NULL ? server->directory : directories.one[0];
    return true;
}

static enum exit_status connect_to_directory(const struct job_directory *directory,
                                             const struct command_line *line, gf_client **client)
{
    struct running_servers running;
    running_servers_find(&running);
    if (running_server_of_job(&running, directory->job) == NULL) {
        const enum exit_status status = ended_job_start_server(directory);
        if (status != STATUS_DONE)
            return status;
        running_servers_find(&running);
    }
    const struct running_server *server = running_server_of_job(&running, directory->job);
    return connect_to(server->listen[0], directory->job, line, client);
}

enum exit_status command_connect(const struct command_line *line, gf_client **client)
{
    struct job_directory directory;
    const char *job = line->operands[0];
    if (find_job_directory(line, job, &directory))
        return connect_to_directory(&directory, line, client);
    return connect_to(command_line_text(line, "server"), job, line, client);
}

typedef enum exit_status server_task(const struct command_line *line, const char *address,
                                     gf_client *client, json_t *found);

/* Runs the task with each server of --server. A server that fails does not stop the others. The
 * first error decides the exit status. */
static enum exit_status ask_each_server(const struct command_line *line, server_task *task,
                                        json_t *found)
{
    struct servers servers;
    enum exit_status status = STATUS_DONE;
    const char *list = command_line_text(line, "server");
    const char *wrong = servers_read(list, &servers);
    if (wrong != NULL)
        return print_failure(STATUS_USAGE, "cannot use address '%.300s': %s", list, wrong);
    for (size_t i = 0; i < servers.n; i++) {
        gf_client *client = NULL;
        enum exit_status one = connect_to(servers.text[i], NULL, line, &client);
        if (one == STATUS_DONE)
            one = task(line, servers.text[i], client, found);
        gf_close(client);
        if (status == STATUS_DONE)
            status = one;
    }
    return status;
}

/* On STATUS_DONE the caller frees *job. */
static enum exit_status fetch_job(gf_client *client, const char *name, gf_job **job)
{
    gf_error error;
    gf_code code = gf_job_describe(client, name, NULL, GF_DEFAULT_TIMEOUT, job, &error);
    return print_call(code, &error, NULL, "find job", name);
}

/* -- describe -- */

const struct command_option describe_options[] = {
    OPTION_SERVER,
    OPTION_TIMEOUT,
    OPTION_JSON,
    OPTION_HELP,
};

static json_t *rounds_json(const gf_job *job)
{
    json_t *rounds = json_array();
    for (size_t i = 0; i < job->n_rounds; i++) {
        const gf_round *round = &job->rounds[i];
        json_t *final = json_array();
        for (size_t j = 0; j < round->n_final_workers; j++)
            json_array_append_new(final, json_integer(round->final_workers[j]));
        json_array_append_new(
            rounds, json_pack("{s:I, s:s, s:o, s:I, s:I, s:I}", "round", (json_int_t)round->round,
                              "state", text_round_state(round->state), "final_workers", final,
                              "pushes", (json_int_t)round->pushes, "bytes",
                              (json_int_t)round->bytes, "age_ms", (json_int_t)round->age_ms));
    }
    return rounds;
}

/* The settings, with the rows in use. */
static json_t *spec_json(const gf_job *job)
{
    json_t *spec = job_settings_json(job);
    for (size_t id = 0; id < job->n_nodes; id++)
        if (job->nodes[id].capacity > 0)
            json_object_set_new(json_array_get(json_object_get(spec, "nodes"), id), "stored_rows",
                                json_integer((json_int_t)job->stored_rows[id]));
    return spec;
}

static void print_elastic_rules(const gf_job *job)
{
    printf("job %s: elastic, %" PRIu32 " micro-batch%s in a step, keeps the means of %" PRIu32
           " step%s\n",
           job->name, job->world_size, job->world_size == 1 ? "" : "es", job->retain_rounds,
           text_plural(job->retain_rounds));
    printf("`gradfoldctl status %s` shows the progress and the workers\n", job->name);
}

static struct short_text kept_text(const gf_job *job)
{
    if (job->is_loading)
        return text_printf("waits for its initial weights");
    if (job->holds_weights)
        return text_printf("holds version %" PRIu64 " of its weights", job->version);
    return text_printf("keeps %" PRIu32 " closed round%s", job->retain_rounds,
                       text_plural(job->retain_rounds));
}

static bool takes_gradients(const gf_optimizer *optimizer)
{
    return optimizer != nullptr && optimizer_takes_gradients((enum optimizer_kind)optimizer->kind);
}

static const char *reduction_text(const gf_job *job)
{
    for (size_t id = 0; id < job->n_nodes && job->sums_by_default; id++)
        if (takes_gradients(optimizer_of_node(&job->nodes[id], job->optimizer)))
            return "mean of gradients, sum of changes";
    for (size_t id = 0; id < job->n_nodes && job->reduction != GF_MEAN; id++) {
        const gf_optimizer *optimizer = optimizer_of_node(&job->nodes[id], job->optimizer);
        if (optimizer != nullptr && optimizer->kind == GF_REPLACE)
            return "mean with Replace, otherwise sum";
    }
    return job->reduction == GF_MEAN ? "mean" : "sum";
}

/* Prints it as "SGD(lr=0.1, momentum=0.9)". */
static void print_optimizer(const char *before, gf_optimizer optimizer)
{
    printf("%s%s", before, optimizer_name((enum optimizer_kind)optimizer.kind));
    if (!takes_gradients(&optimizer))
        return;
    printf("(lr=%.15g", optimizer.lr);
    for (enum optimizer_number number = NUMBER_LR + 1; number < OPTIMIZER_NUMBERS; number++) {
        const double value = *optimizer_number_in(&optimizer, number);
        if (value != 0)
            printf(", %s=%.15g", optimizer_number_name(number), value);
    }
    printf("%s%s)", optimizer.nesterov ? ", nesterov" : "", optimizer.rowwise ? ", rowwise" : "");
}

static void print_rules(const gf_job *job)
{
    printf("job %s: %" PRIu32 " worker%s, %s, %s, %s NaN and infinity, %s\n", job->name,
           job->world_size, text_plural(job->world_size), reduction_text(job),
           job->accumulation == GF_IN_ORDER ? "in order of arrival" : "exact",
           job->non_finite == GF_PROPAGATE ? "accepts" : "refuses", kept_text(job).text);
    if (job->optimizer != nullptr) {
        print_optimizer("the optimizer is ", *job->optimizer);
        puts("");
    }
    if (job->spread)
        printf("the job is spread over %" PRIu32 " server%s\n", job->n_servers,
               text_plural(job->n_servers));
    if (job->durability == GF_IN_MEMORY)
        printf("the job ends with the server\n");
    if (job->quorum < job->world_size)
        printf("a round closes %s after %" PRIu32 " worker%s final\n", text_ms(job->grace_ms).text,
               job->quorum, job->quorum == 1 ? " is" : "s are");
}

static int name_column_width(const gf_job *job)
{
    int width = (int)strlen("NAME");
    for (uint64_t id = 0; id < job->n_nodes; id++) {
        const int length = (int)strlen(job->nodes[id].name);
        width = length > width ? length : width;
    }
    return width;
}

static void print_shape(const gf_node *node)
{
    printf("[");
    for (size_t i = 0; i < node->ndim; i++) {
        if (i == 0 && node->capacity > 0)
            printf("raw ids");
        else
            printf("%s%" PRIu64, i > 0 ? "," : "", node->shape[i]);
    }
    printf("]");
}

/* What only some nodes of held weights have. */
static void print_node_settings(const gf_node *node, uint64_t stored_rows)
{
    if (node->capacity > 0)
        printf("  %s of %s rows in use", text_count(stored_rows).text,
               text_count(node->capacity).text);
    if (node->optimizer != nullptr)
        print_optimizer("  ", *node->optimizer);
    if (node->init != nullptr)
        printf("  Uniform(%.15g, %.15g, seed=%" PRIu64 ")", node->init->low, node->init->high,
               node->init->seed);
}

static void print_nodes(const gf_job *job)
{
    const int width = name_column_width(job);
    printf("\n%6s  %-*s  %-8s  %-22s  %s\n", "NODE", width, "NAME", "DTYPE", "SUM IS READY",
           "SHAPE");
    for (uint64_t id = 0; id < job->n_nodes; id++) {
        const gf_node *node = &job->nodes[id];
        struct short_text ready = text_printf("at the end of a round");
        if (node->frozen)
            ready = text_printf("never (frozen)");
        else if (node->rows > 0)
            ready = text_printf("a table, rows=%" PRIu64, node->rows);
        else if (node->expected > 0)
            ready = text_printf("after %" PRIu32 " contribution%s", node->expected,
                                text_plural(node->expected));
        printf("%6" PRIu64 "  %-*s  %-8s  %-22s  ", id, width, node->name,
               gf_dtype_name(node->dtype), ready.text);
        print_shape(node);
        print_node_settings(node, job->stored_rows[id]);
        puts("");
    }
}

/* The elastic loop cuts a large gradient into flat slices, and names only the first. */
static bool is_later_slice(const gf_node *node)
{
    return !node->auxiliary && node->name[0] == '\0' && node->ndim == 1;
}

/* Prints the size of the gradient that begins with the node `first`, whose id is `id`. */
static void print_gradient_size(const gf_job *job, uint64_t id, const gf_node *first)
{
    if (first->ndim != 1) {
        print_shape(first);
        return;
    }
    /* A flat node may be a slice, and the next slice on this server may be of a different array. */
    if (job->n_servers > 1) {
        printf("unknown to this server");
        return;
    }
    uint64_t elements = first->shape[0], slices = 1;
    for (; id + slices < job->n_nodes && is_later_slice(&job->nodes[id + slices]); slices++)
        elements += job->nodes[id + slices].shape[0];
    if (slices == 1)
        print_shape(first);
    else /* no server knows the shape of a gradient that is cut */
        printf("%" PRIu64 " elements", elements);
}

/* Prints the arrays of an elastic job's program. The loop adds auxiliary nodes for its own use. */
static void print_gradients(const gf_job *job)
{
    const uint32_t servers = job->n_servers;
    const int width = name_column_width(job);
    if (servers > 1)
        printf("the gradients are spread over %" PRIu32
               " servers; the table has those that begin on this server\n",
               servers);
    printf("\n%-*s  %-8s  %s\n", width, "NAME", "DTYPE", "SIZE");
    for (uint64_t id = 0; id < job->n_nodes; id++) {
        const gf_node *node = &job->nodes[id];
        const bool is_first_array = id == 0 && servers == 1; /* a single array may have no name */
        if (node->auxiliary || (is_later_slice(node) && !is_first_array))
            continue;
        printf("%-*s  %-8s  ", width, node->name, gf_dtype_name(node->dtype));
        print_gradient_size(job, id, node);
        puts("");
    }
}

static void print_rounds(const gf_job *job, bool is_elastic)
{
    printf("\n%8s  %-8s  %13s  %8s  %10s  %s\n", is_elastic ? "STEP" : "ROUND", "STATE",
           is_elastic ? "MICRO-BATCHES" : "FINAL WORKERS", "PUSHES", "BYTES", "AGE");
    for (size_t i = 0; i < job->n_rounds; i++) {
        const gf_round *round = &job->rounds[i];
        printf("%8" PRIu64 "  %-8s  %13s  %8" PRIu64 "  %10s  %s\n", round->round,
               text_round_state(round->state),
               text_printf("%zu/%" PRIu32, round->n_final_workers, job->world_size).text,
               round->pushes, text_bytes(round->bytes).text, text_ms(round->age_ms).text);
    }
}

static void print_job(const gf_job *job, bool is_elastic)
{
    if (is_elastic) {
        print_elastic_rules(job);
        print_gradients(job);
    } else {
        print_rules(job);
        print_nodes(job);
    }
    print_rounds(job, is_elastic);
}

/* After an import, on a shard server, and on a server with a copy of the result, the server
 * describes the part "checkpoint", whose rules have no meaning. */
static void print_job_without_means(const gf_job *job)
{
    printf("job %s: elastic; this server coordinates no steps of the job\n", job->name);
    printf("`gradfoldctl status %s` shows the step and the coordinator\n", job->name);
}

/* The protocol gives each elastic job a part of this name: see docs/reference/protocol.md. */
bool has_checkpoint_part(gf_client *client, const gf_job *job)
{
    const gf_part part = {.name = "checkpoint"};
    gf_job *described = NULL;
    gf_error error;
    const gf_code code =
        gf_job_describe(client, job->name, &part, GF_DEFAULT_TIMEOUT, &described, &error);
    gf_job_free(described);
    return code == GF_OK;
}

enum exit_status describe_command(const struct command_line *line)
{
    gf_client *client = NULL;
    gf_job *job = NULL;
    enum exit_status status = command_connect(line, &client);
    if (status == STATUS_DONE)
        status = fetch_job(client, line->operands[0], &job);
    if (status == STATUS_DONE && command_line_on(line, "json")) {
        json_t *spread =
            job->spread ? json_pack("{s:I}", "servers", (json_int_t)job->n_servers) : NULL;
        status = print_json(json_pack("{s:o, s:o*, s:o}", "spec", spec_json(job), "spread", spread,
                                      "rounds", rounds_json(job)),
                            JSON_COMPACT | JSON_REAL_PRECISION(17));
    } else if (status == STATUS_DONE) {
        const bool is_elastic = has_checkpoint_part(client, job);
        if (is_elastic && job->n_nodes == 0)
            print_job_without_means(job);
        else
            print_job(job, is_elastic);
    }
    gf_job_free(job);
    gf_close(client);
    return status;
}

/* -- delete -- */

const struct command_option delete_options[] = {
    {.name = "checkpoint-dir",
     .value = "DIR",
     .kind = OPTION_PATH,
     .help = "also remove the job's files from this checkpoint folder"},
    OPTION_SERVER,
    OPTION_TIMEOUT,
    OPTION_QUIET,
    OPTION_HELP,
};

static enum exit_status delete_files(const struct command_line *line, const char *directory,
                                     const char *job, size_t *n_files)
{
    struct job_folder folder;
    if (job_folder_init(&folder, directory, job, &(struct storage_options){NULL, NULL}) != 0) {
        job_folder_free(&folder);
        return print_failure(STATUS_FILE, "cannot delete job '%s' from the checkpoint folder: %s",
                             job, folder.reason.message);
    }
    int failure = job_folder_list(&folder);
    if (failure == 0)
        failure = job_folder_delete(&folder, n_files);
    job_folder_free(&folder);
    if (failure != 0)
        return print_failure(STATUS_FILE, "cannot delete job '%s' from '%s': %s", job, directory,
                             folder.reason.message);
    if (*n_files > 0 && !command_line_on(line, "quiet"))
        printf("job %s is deleted from %s: %zu file%s\n", job, directory, *n_files,
               text_plural(*n_files));
    return STATUS_DONE;
}

static enum exit_status delete_files_of_option(const struct command_line *line, const char *job,
                                               size_t *n_files)
{
    const char *directory = command_line_text(line, "checkpoint-dir");
    if (directory != NULL && directory[0] != '\0')
        return delete_files(line, directory, job, n_files);
    if (setting_text(SETTING_CHECKPOINT_DIR) != NULL)
        print_failure(STATUS_DONE,
                      "the files of job '%s' stay, so it can return. To remove them, add "
                      "--checkpoint-dir \"$GRADFOLD_CHECKPOINT_DIR\"",
                      job);
    return STATUS_DONE;
}

/* client: NULL if no server answers. Workers then pass the folder's tombstone on.
 * is_known: the job exists even if the server lacks it. shares: of a spread job, or zeros. */
static enum exit_status delete_job_and_files(const struct command_line *line, gf_client *client,
                                             const char *job, bool is_known,
                                             struct share_count shares)
{
    size_t n_files = 0;
    gf_error error;
    enum exit_status status = delete_files_of_option(line, job, &n_files);
    if (status != STATUS_DONE || client == NULL)
        return status;
    const gf_code code = gf_job_delete(client, job, NULL, GF_DEFAULT_TIMEOUT, &error);
    if (code == GF_NOT_FOUND && n_files > 0)
        return STATUS_DONE;
    if (code != GF_NOT_FOUND || !is_known)
        status = print_call(code, &error, NULL, "delete job", job);
    /* The servers accept a shorter list only if a DNS name in it stands for several of them. */
    if (status == STATUS_DONE && shares.found < shares.all && shares.listed >= shares.all)
        print_failure(STATUS_DONE,
                      "only %lld of the %lld shares of job '%s' were on these servers, and are "
                      "deleted. The others are lost, or remain on servers outside this list",
                      shares.found, shares.all, job);
    else if (status == STATUS_DONE && !command_line_on(line, "quiet"))
        printf("job %s is deleted\n", job);
    return status;
}

static enum exit_status delete_job_of_worker(const struct command_line *line,
                                             const struct job_directory *directory)
{
    gf_client *client = NULL;
    enum exit_status status = job_directory_check_formats(directory);
    if (status == STATUS_DONE && !ended_job_is_erased(directory))
        status = connect_to_directory(directory, line, &client);
    if (status == STATUS_DONE)
        status = delete_job_and_files(line, client, directory->job, true, (struct share_count){0});
    gf_close(client);
    if (status == STATUS_DONE && directory->is_home_remote) {
        char folder[PATH_MAX];
        home_checkpoint_folder(folder);
        status = delete_files(line, folder, directory->job, &(size_t){0});
    }
    if (status == STATUS_DONE)
        status = job_directory_forget(directory, command_line_on(line, "quiet"));
    return status;
}

static enum exit_status delete_job(const struct command_line *line, const char *job)
{
    struct job_directory directory;
    gf_client *client = NULL;
    if (find_job_directory(line, job, &directory))
        return delete_job_of_worker(line, &directory);
    const enum exit_status connected =
        connect_to(command_line_text(line, "server"), job, line, &client);
    const struct share_count shares =
        client != NULL ? job_count_shares(line, job) : (struct share_count){0};
    const enum exit_status deleted = delete_job_and_files(line, client, job, false, shares);
    gf_close(client);
    return connected != STATUS_DONE ? connected : deleted;
}

/* An error with one job does not stop the others. The first error decides the exit status. */
enum exit_status delete_command(const struct command_line *line)
{
    enum exit_status status = STATUS_DONE;
    for (int i = 0; i < line->n_operands; i++) {
        const enum exit_status one = delete_job(line, line->operands[i]);
        if (status == STATUS_DONE)
            status = one;
    }
    return status;
}

/* -- jobs -- */

const struct command_option jobs_options[] = {
    OPTION_SERVER,
    OPTION_TIMEOUT,
    OPTION_JSON,
    OPTION_HELP,
};

/* Adds the jobs of a server. A job can be on several servers. */
static enum exit_status jobs_of_server(const struct command_line *line, const char *address,
                                       gf_client *client, json_t *jobs)
{
    gf_job_names *names = NULL;
    gf_error error;
    (void)line;
    gf_code code = gf_job_list(client, GF_DEFAULT_TIMEOUT, &names, &error);
    if (code != GF_OK)
        return print_call(code, &error, NULL, "list the jobs of", address);
    for (size_t i = 0; i < names->n_names; i++)
        json_object_set_new(jobs, names->names[i], json_null());
    gf_job_names_free(names);
    return STATUS_DONE;
}

enum exit_status jobs_command(const struct command_line *line)
{
    json_auto_t *jobs = json_object(); /* its keys are the names of the jobs */
    json_auto_t *list = json_array();
    const char *name;
    json_t *nothing;
    enum exit_status status = ask_each_server(line, jobs_of_server, jobs);
    json_object_foreach(jobs, name, nothing)
    {
        if (command_line_on(line, "json"))
            json_array_append_new(list, json_string(name));
        else
            puts(name);
    }
    if (command_line_on(line, "json") && (status == STATUS_DONE || json_array_size(list) > 0))
        print_json(json_incref(list), JSON_COMPACT);
    return status;
}

/* -- ping -- */

const struct command_option ping_options[] = {
    {.name = "count",
     .letter = 'c',
     .value = "N",
     .kind = OPTION_COUNT,
     .min = 1,
     .max = 1000000,
     .default_number = 10,
     .help = "number of requests, sent one after the other"},
    OPTION_SERVER,
    OPTION_TIMEOUT,
    OPTION_JSON,
    OPTION_HELP,
};

/* The server's durability level: a name for JSON, and a sentence. */
static const char *const survivals[][2] = {
    [GF_SURVIVES_NOTHING] = {"nothing", "jobs end with the server"},
    [GF_SURVIVES_SERVER] = {"server", "jobs survive the server, but not the machine"},
    [GF_SURVIVES_MACHINE] = {"machine", "jobs survive the server and the machine"},
};

static enum exit_status ping_server(const struct command_line *line, const char *address,
                                    gf_client *client, json_t *found)
{
    const uint64_t count = command_line_number(line, "count");
    double min = 0;
    double max = 0;
    double sum = 0;
    gf_server_info info = {.protocol = 0};
    gf_error error = {.code = GF_OK};
    (void)found;
    for (uint64_t i = 0; i < count; i++) {
        const double begin_s = clock_seconds();
        gf_code code = gf_ping(client, GF_DEFAULT_TIMEOUT, &info, &error);
        const double us = (clock_seconds() - begin_s) * 1e6;
        if (code != GF_OK)
            return print_call(code, &error, NULL, "ping", address);
        min = i == 0 || us < min ? us : min;
        max = us > max ? us : max;
        sum += us;
    }
    if (error.message[0] != '\0')
        print_failure(STATUS_DONE, "%s", error.message);
    if (command_line_on(line, "json"))
        return print_json(
            json_pack("{s:s, s:s, s:I, s:I, s:I, s:b, s:s, s:I, s:f, s:f, s:f}", "server", address,
                      "version", info.version, "protocol", (json_int_t)info.protocol,
                      "max_header_bytes", (json_int_t)info.max_header_bytes, "max_body_bytes",
                      (json_int_t)info.max_body_bytes, "shared_memory", info.shared_memory,
                      "survives", survivals[info.survives][0], "count", (json_int_t)count, "min_us",
                      min, "mean_us", sum / (double)count, "max_us", max),
            JSON_COMPACT);
    printf("gradfoldd %s at %s: protocol %" PRIu32 ", pushes of up to %s, %s, %s\n"
           "%" PRIu64 " request%s: min %.1f us, mean %.1f us, max %.1f us\n",
           info.version, address, info.protocol, text_bytes(info.max_body_bytes).text,
           info.shared_memory ? "shared memory" : "no shared memory", survivals[info.survives][1],
           count, text_plural(count), min, sum / (double)count, max);
    return STATUS_DONE;
}

enum exit_status ping_command(const struct command_line *line)
{
    return ask_each_server(line, ping_server, NULL);
}
