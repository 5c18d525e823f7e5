/* gradfoldctl close closes one round of a job, in all its parts or shares.
 *
 * 1. It finds the parts. If there are named ones, that needs an answer from each server.
 * 2. It checks the round in each part, so that a refusal closes none.
 * 3. It closes the round in each part. The library closes all shares of a spread job in one call.
 * 4. Of spread sums, it pulls one node, because only a pull tells whether the round is lost. */
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "job_parts.h"
#include "job_settings.h"

enum {
    SUBJECT_MAX = 600
};

const struct command_option close_options[] = {
    {.name = "round",
     .letter = 'r',
     .value = "N",
     .kind = OPTION_COUNT,
     .max = UINT64_MAX - 1,
     .help = "number of the round [default: the open round]"},
    {.name = "part",
     .value = "PART",
     .kind = OPTION_TEXT,
     .help = "of a job with parts, close only this one: NAME or NAME:NUMBER"},
    OPTION_SERVER,
    OPTION_TIMEOUT,
    OPTION_QUIET,
    OPTION_HELP,
};

struct closing {
    gf_client *client;
    const char *name;
    uint64_t round;
    struct closed_part {
        gf_job *job;
        uint32_t number;
    } * parts;
    size_t n_parts;
};

/* -- Finding the parts -- */

/* part NULL: the main part */
static gf_code closing_add(struct closing *closing, const gf_part *part, gf_error *error)
{
    struct closed_part *parts = realloc(closing->parts, (closing->n_parts + 1) * sizeof *parts);
    if (parts == NULL) {
        *error = (gf_error){.code = GF_CLIENT_NO_MEMORY};
        return error->code;
    }
    closing->parts = parts;
    struct closed_part *added = &parts[closing->n_parts];
    added->number = part != NULL ? part->number : 0;
    const gf_code code = gf_job_describe(closing->client, closing->name, part, GF_DEFAULT_TIMEOUT,
                                         &added->job, error);
    closing->n_parts += code == GF_OK;
    return code;
}

static enum exit_status closing_add_named(struct closing *closing, const gf_part *part)
{
    gf_error error;
    const gf_code code = closing_add(closing, part, &error);
    return print_call(code, &error, NULL, "find job", closing->name);
}

/* Adds the parts that are not internal, except `known`, which `closing` has already, or NULL. */
static enum exit_status closing_add_others(struct closing *closing, const struct command_line *line,
                                           const char *known)
{
    json_auto_t *parts = NULL;
    enum exit_status status =
        job_parts_read(line, closing->client, "close a round of job", closing->name, &parts);
    for (size_t i = 0; i < json_array_size(parts) && status == STATUS_DONE; i++) {
        const json_t *entry = json_array_get(parts, i);
        const gf_part part = {.name = member_text(entry, "part"),
                              .number = (uint32_t)member_integer(entry, "number")};
        if (known != NULL && strcmp(part.name, known) == 0)
            closing->parts[0].number = part.number;
        else if (!json_is_true(json_object_get(entry, "internal")))
            status = closing_add_named(closing, &part);
    }
    return status;
}

static enum exit_status closing_find_parts(struct closing *closing, const struct command_line *line)
{
    const char *option = command_line_text(line, "part");
    struct named_part named;
    gf_error error;
    if (option != NULL && !named_part_read(&named, option))
        return print_failure(STATUS_USAGE, "cannot use --part '%s': write NAME or NAME:NUMBER",
                             option);
    if (option != NULL)
        return closing_add_named(closing, &named.part);
    gf_code code = closing_add(closing, NULL, &error);
    if (code == GF_NOT_FOUND && job_has_named_parts(line, closing->name))
        code = GF_OK;
    if (code != GF_OK)
        return print_call(code, &error, NULL, "find job", closing->name);
    const gf_job *main = closing->n_parts > 0 ? closing->parts[0].job : NULL;
    if (main != NULL && (main->spread || has_checkpoint_part(closing->client, main)))
        return STATUS_DONE;
    const enum exit_status status =
        closing_add_others(closing, line, main != NULL ? main->part : NULL);
    if (status == STATUS_DONE && closing->n_parts == 0)
        return print_call(GF_NOT_FOUND, &error, NULL, "find job", closing->name);
    return status;
}

/* -- Checking -- */

static uint64_t lowest_open_round(const struct closing *closing)
{
    uint64_t round = UINT64_MAX;
    for (size_t i = 0; i < closing->n_parts; i++)
        round = MIN(round, closing->parts[i].job->open_round);
    return round;
}

/* An empty round would take the place of a retained one, which may have the only model. With a
 * quorum, only the pushes of final workers count. Returns NULL if the round can be closed. */
static const char *what_round_lacks(const gf_job *job, uint64_t number)
{
    const gf_round *open = &job->rounds[job->n_rounds - 1];
    if (job->holds_weights || open->round != number) /* an empty round leaves weights as they are */
        return NULL;
    if (open->pushes == 0 && open->bytes == 0) /* half a push to a spread job has only bytes */
        return "pushed to it";
    if (job->quorum < job->world_size && open->n_final_workers == 0)
        return "made its final push";
    return NULL;
}

static enum exit_status closing_check_part(const struct closing *closing, const gf_job *job)
{
    char subject[SUBJECT_MAX];
    const char *lacks = what_round_lacks(job, closing->round);
    const bool has_others = closing->n_parts > 1;
    if (has_others)
        snprintf(subject, sizeof subject, "part '%s' of job '%s'", job->part, job->name);
    else
        snprintf(subject, sizeof subject, "job '%s'", job->name);
    if (lacks != NULL)
        return print_failure(STATUS_FAILED,
                             "cannot close round %" PRIu64 " of %s: no worker has %s, so its empty "
                             "sums would replace the earlier ones. Start a worker, or %s",
                             closing->round, subject, lacks,
                             has_others ? "close single parts with --part NAME:NUMBER"
                                        : "delete the job");
    if (has_others && job->open_round < closing->round)
        return print_failure(STATUS_FAILED,
                             "cannot close round %" PRIu64 " of %s: it has not begun, and round "
                             "%" PRIu64 " is open",
                             closing->round, subject, job->open_round);
    return STATUS_DONE;
}

static enum exit_status closing_check(const struct closing *closing)
{
    enum exit_status status = STATUS_DONE;
    if (has_checkpoint_part(closing->client, closing->parts[0].job)) /* the server refuses those */
        return status;
    for (size_t i = 0; i < closing->n_parts && status == STATUS_DONE; i++)
        status = closing_check_part(closing, closing->parts[i].job);
    return status;
}

/* -- Closing -- */

/* *state: that of the slowest part. */
static enum exit_status closing_close(const struct closing *closing, gf_round_state *state)
{
    *state = GF_ROUND_CLOSED;
    for (size_t i = 0; i < closing->n_parts; i++) {
        const gf_part part = {closing->parts[i].job->part, closing->parts[i].number};
        gf_round_state reached = GF_ROUND_OPEN;
        gf_error error;
        const gf_code code = gf_round_close(closing->client, closing->name, &part, closing->round,
                                            GF_DEFAULT_TIMEOUT, &reached, &error);
        const enum exit_status status =
            print_call(code, &error, closing->name, "close a round of job", closing->name);
        if (status != STATUS_DONE && i > 0)
            print_hint("%zu of %zu parts are closed. To close the others, repeat the command with "
                       "--round %" PRIu64,
                       i, closing->n_parts, closing->round);
        if (status != STATUS_DONE)
            return status;
        *state = MIN(*state, reached);
    }
    return STATUS_DONE;
}

/* Its `bytes` are UINT64_MAX if all nodes are frozen. */
static gf_gradient smallest_gradient(const gf_job *job)
{
    gf_gradient smallest = {.bytes = UINT64_MAX};
    for (size_t id = 0; id < job->n_nodes; id++) {
        const gf_node *node = &job->nodes[id];
        uint64_t elements = 1;
        for (size_t i = 0; i < node->ndim; i++)
            elements *= node->shape[i];
        const uint64_t bytes = gf_dtype_bytes(node->dtype, elements);
        if (!node->frozen && bytes < smallest.bytes)
            smallest = (gf_gradient){.node = id, .bytes = bytes};
    }
    return smallest;
}

static enum exit_status closing_check_is_not_lost(const struct closing *closing)
{
    gf_gradient gradient = smallest_gradient(closing->parts[0].job);
    const gf_pull_args args = {.size = sizeof args,
                               .job = closing->name,
                               .round = closing->round,
                               .gradients = &gradient,
                               .n_gradients = 1};
    gf_error error;
    if (gradient.bytes == UINT64_MAX)
        return STATUS_DONE;
    gradient.data = malloc(gradient.bytes + 1);
    if (gradient.data == NULL)
        return print_no_memory();
    const gf_code code = gf_pull(closing->client, &args, NULL, &error);
    free(gradient.data);
    if (code == GF_ROUND_LOST)
        return print_failure(STATUS_FAILED,
                             "round %" PRIu64
                             " of job '%s' is closed, but lost: only some pieces of "
                             "a push had arrived. Workers get ROUND_LOST, and must push again in "
                             "the next round",
                             closing->round, closing->name);
    /* The round is closed, too, if it has been dropped or if this node has no sum. */
    if (code == GF_NOT_FOUND || code == GF_OUT_OF_RANGE)
        return STATUS_DONE;
    return print_call(code, &error, closing->name, "check the closed round of job", closing->name);
}

static void print_closed(const struct closing *closing, gf_round_state state)
{
    printf("round %" PRIu64 " of job %s is %s", closing->round, closing->name,
           text_round_state(state));
    if (closing->n_parts > 1)
        printf(" in all %zu parts", closing->n_parts);
    else if (closing->parts[0].job->part[0] != '\0')
        printf(" in part %s", closing->parts[0].job->part);
    putchar('\n');
}

enum exit_status close_command(const struct command_line *line)
{
    struct closing closing = {.name = line->operands[0],
                              .round = command_line_number(line, "round")};
    gf_round_state state = GF_ROUND_OPEN;
    enum exit_status status = command_connect(line, &closing.client);
    if (status == STATUS_DONE)
        status = closing_find_parts(&closing, line);
    if (status == STATUS_DONE && command_line_text(line, "round") == NULL)
        closing.round = lowest_open_round(&closing);
    if (status == STATUS_DONE)
        status = closing_check(&closing);
    if (status == STATUS_DONE)
        status = closing_close(&closing, &state);
    if (status == STATUS_DONE && closing.parts[0].job->spread &&
        !closing.parts[0].job->holds_weights) {
        status = closing_check_is_not_lost(&closing);
        state = GF_ROUND_CLOSED; /* the pull has waited for that */
    }
    if (status == STATUS_DONE && !command_line_on(line, "quiet"))
        print_closed(&closing, state);
    for (size_t i = 0; i < closing.n_parts; i++)
        gf_job_free(closing.parts[i].job);
    free(closing.parts);
    gf_close(closing.client);
    return status;
}
