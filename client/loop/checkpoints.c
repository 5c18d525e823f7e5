#include "loop/checkpoints.h"

#include <inttypes.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "link/clock.h"
#include "link/report.h"

#define PART_PREFIX "checkpoint-" /* the room of the part follows, in bytes */

enum {
    FORMAT = 1,
    NODE_HEAD = 0,
    NODE_STATE = 1, /* of integers, because a sum of floats would turn -0 into 0 */
    ROOM_STEP_MIN = 4096,
    ROOM_STEPS = 32, /* a part wastes at most one of so many bytes */
    OTHER_SAVE_MS = 40,
    OTHER_SAVE_BYTES_A_MS = 50 * 1000,
    PART_NAME_BYTES = 40
};

static const uint64_t head_shape[] = {sizeof(struct checkpoint_head) / sizeof(int64_t)};

/* A part with checkpoints. */
struct shelf {
    char name[PART_NAME_BYTES];
    uint64_t room; /* bytes for a state; 0: there is no such part */
    uint64_t open_round;
    struct checkpoint_head head; /* of the round before the open one */
};

/* All parts with checkpoints. */
struct shelves {
    struct shelf newest, largest, smallest;
};

bool checkpoint_part_is_named(const char *part)
{
    return strncmp(part, PART_PREFIX, strlen(PART_PREFIX)) == 0;
}

/* -- Reading ----------------------------------------------------------------------------------- */

/* state: NULL to read only the head. */
static gf_code shelf_pull(struct loop_job *job, struct shelf *shelf, void *state, gf_error *error)
{
    gf_gradient wanted[] = {{.node = NODE_HEAD, .data = &shelf->head, .bytes = sizeof shelf->head},
                            {.node = NODE_STATE, .data = state, .bytes = shelf->room}};
    const gf_pull_args pull = {.size = sizeof pull,
                               .job = job->name,
                               .part = &(gf_part){.name = shelf->name},
                               .job_id = job->id,
                               .round = shelf->open_round - 1,
                               .gradients = wanted,
                               .n_gradients = state != NULL ? 2 : 1,
                               .timeout_ms = loop_timeout_ms(job)};
    gf_op *op = NULL;
    gf_code code = gf_pull_submit(job->client, &pull, &op, error);
    code = loop_wait(job, code, op, error);
    gf_op_free(op);
    if (code == GF_OK && (shelf->head.format != FORMAT || shelf->head.bytes > shelf->room))
        return report(error, GF_MALFORMED,
                      "cannot read the checkpoint of job '%s': it has an unknown format. Use the "
                      "release of gradfold that has written it",
                      job->name);
    return code;
}

static gf_code shelf_read(struct loop_job *job, const char *name, struct shelf *shelf,
                          gf_error *error)
{
    struct attempt attempt = {0};
    gf_job *part = NULL;
    gf_node node = {0};
    while (attempt_next(job, &attempt))
        gf_job_describe(job->client, job->name, &(gf_part){.name = name}, attempt.timeout_ms, &part,
                        &attempt.error);
    if (attempt.error.code != GF_OK)
        return report_copy(error, &attempt.error);
    const bool has_state = gf_job_node(part, NODE_STATE, &node) && node.dtype == GF_I32 &&
                           node.ndim == 1 && strlen(name) < sizeof shelf->name;
    *shelf = (struct shelf){.room = has_state ? node.shape[0] * sizeof(int32_t) : 0,
                            .open_round = gf_job_open_round(part)};
    gf_job_free(part);
    if (!has_state)
        return report(error, GF_MALFORMED, "part '%s' of job '%s' has no checkpoints", name,
                      job->name);
    memcpy(shelf->name, name, strlen(name) + 1);
    return shelf->open_round > 0 ? shelf_pull(job, shelf, NULL, error) : GF_OK;
}

static bool is_newer(const struct shelf *a, const struct shelf *b)
{
    if (a->head.format == 0 || b->head.format == 0)
        return a->head.format != 0;
    return a->head.step != b->head.step ? a->head.step > b->head.step : a->room > b->room;
}

static gf_code shelves_read_listed(struct loop_job *job, const gf_job_names *parts,
                                   struct shelves *shelves, gf_error *error)
{
    *shelves = (struct shelves){0};
    for (size_t i = 0; i < gf_job_names_count(parts); i++) {
        struct shelf shelf;
        if (!checkpoint_part_is_named(gf_job_names_get(parts, i)))
            continue;
        const gf_code code = shelf_read(job, gf_job_names_get(parts, i), &shelf, error);
        if (code != GF_OK)
            return code;
        if (is_newer(&shelf, &shelves->newest))
            shelves->newest = shelf;
        if (shelf.room > shelves->largest.room)
            shelves->largest = shelf;
        if (shelves->smallest.room == 0 || shelf.room < shelves->smallest.room)
            shelves->smallest = shelf;
    }
    return GF_OK;
}

/* GF_NOT_FOUND means that a newer checkpoint has replaced a round or a part, unless the job is
 * gone. Returns true if the caller may try again. */
static bool was_replaced(struct loop_job *job, const gf_error *error)
{
    gf_job *main;
    if (error->code != GF_NOT_FOUND)
        return loop_fail_with(job, error);
    if (!loop_describe(job, &main))
        return false;
    gf_job_free(main);
    return true;
}

static bool shelves_read(struct loop_job *job, struct shelves *shelves)
{
    struct attempt attempt;
    do {
        gf_job_names *parts = NULL;
        attempt = (struct attempt){0};
        while (attempt_next(job, &attempt))
            gf_job_list_parts(job->client, job->name, NULL, attempt.timeout_ms, &parts,
                              &attempt.error);
        const bool is_read = attempt.error.code == GF_OK &&
                             shelves_read_listed(job, parts, shelves, &attempt.error) == GF_OK;
        gf_job_names_free(parts);
        if (is_read)
            return true;
    } while (was_replaced(job, &attempt.error));
    return false;
}

bool checkpoint_read_head(struct loop_job *job, struct checkpoint_head *head)
{
    struct shelves shelves;
    if (!shelves_read(job, &shelves))
        return false;
    *head = shelves.newest.head;
    return true;
}

static gf_code shelf_load(struct loop_job *job, struct shelf *shelf, struct packed_state *state,
                          gf_error *error)
{
    state->bytes = 0;
    gf_code code = packed_state_reserve(state, shelf->room, error);
    if (code == GF_OK)
        code = shelf_pull(job, shelf, state->data, error);
    if (code != GF_OK)
        return code;
    state->bytes = shelf->head.bytes;
    code = packed_state_parse(state, error);
    if (code == GF_OK && state->hash != shelf->head.hash)
        return report(error, GF_CHECKSUM_MISMATCH, "the checkpoint of job '%s' is damaged",
                      job->name);
    return code;
}

bool checkpoint_load(struct loop_job *job, struct checkpoint_head *head, struct packed_state *state)
{
    struct shelves shelves;
    gf_error error;
    do {
        if (!shelves_read(job, &shelves))
            return false;
        *head = shelves.newest.head;
        if (head->format == 0 || shelf_load(job, &shelves.newest, state, &error) == GF_OK)
            return true;
    } while (was_replaced(job, &error));
    return false;
}

/* -- Writing ----------------------------------------------------------------------------------- */

/* Workers with equal states choose the same part. */
static uint64_t room_for(uint64_t bytes)
{
    uint64_t step = ROOM_STEP_MIN;
    while (2 * step * ROOM_STEPS <= bytes)
        step *= 2;
    return (bytes + step - 1) / step * step;
}

static bool save_fail(struct loop_job *job, const struct checkpoint_save *save,
                      const gf_error *error)
{
    return loop_fail(job, error->code,
                     "cannot save the checkpoint of step %" PRIu64 " (%" PRIu64 " bytes): %s",
                     save->head.step, save->head.bytes, error->message);
}

static bool shelf_create(struct loop_job *job, const struct checkpoint_save *save)
{
    char name[PART_NAME_BYTES];
    gf_error error;
    gf_job *main;
    const uint64_t room = room_for(save->head.bytes), words = room / sizeof(int32_t);
    if (!loop_describe(job, &main)) /* a new part would bring a deleted job back */
        return false;
    gf_job_free(main);
    snprintf(name, sizeof name, PART_PREFIX "%" PRIu64, room);
    gf_spec *spec = gf_spec_new(job->name, 1);
    if (spec != NULL) {
        gf_spec_add_node(spec, "head", GF_I64, head_shape, 1);
        gf_spec_add_node(spec, "state", GF_I32, &words, 1);
        gf_spec_set_retain_rounds(spec, 1);
    }
    return loop_create_part(job, spec, name, NULL, NULL, &error) == GF_OK ||
           save_fail(job, save, &error);
}

static bool shelf_push(struct loop_job *job, struct checkpoint_save *save,
                       const struct shelf *shelf)
{
    gf_error error;
    if (packed_state_reserve(save->state, shelf->room, &error) != GF_OK)
        return save_fail(job, save, &error);
    const uint64_t words = shelf->room / sizeof(int32_t);
    const gf_tensor tensors[] = {{NODE_HEAD, GF_I64, head_shape, 1, &save->head},
                                 {NODE_STATE, GF_I32, &words, 1, save->state->data}};
    const gf_push_args push = {.size = sizeof push,
                               .job = job->name,
                               .part = &(gf_part){.name = shelf->name},
                               .job_id = job->id,
                               .round = shelf->open_round,
                               .final = true,
                               .tensors = tensors,
                               .n_tensors = 2,
                               .timeout_ms = GF_NO_TIMEOUT};
    return gf_push_submit(job->client, &push, &save->op, &error) == GF_OK ||
           save_fail(job, save, &error);
}

static bool save_submit(struct loop_job *job, struct checkpoint_save *save)
{
    struct shelves shelves;
    while (shelves_read(job, &shelves)) {
        if (shelves.newest.head.format != 0 && shelves.newest.head.step >= save->head.step)
            return true;
        save->has_smaller_parts = shelves.smallest.room < shelves.largest.room;
        if (shelves.largest.room >= save->head.bytes)
            return shelf_push(job, save, &shelves.largest);
        if (!shelf_create(job, save))
            return false;
    }
    return false;
}

bool checkpoint_save_begin(struct loop_job *job, struct checkpoint_save *save, uint64_t step,
                           bool is_finish, struct packed_state *state)
{
    *save = (struct checkpoint_save){.head = {FORMAT, step, state->bytes, state->hash, is_finish},
                                     .state = state};
    return save_submit(job, save);
}

bool checkpoint_let_other_save(struct loop_job *job, uint64_t step, uint64_t bytes)
{
    const uint64_t end_ms = clock_now_ms() + OTHER_SAVE_MS + bytes / OTHER_SAVE_BYTES_A_MS;
    struct checkpoint_head head;
    while (checkpoint_read_head(job, &head)) {
        if ((head.format != 0 && head.step >= step) || clock_now_ms() >= end_ms)
            return true;
        poll(NULL, 0, OTHER_SAVE_MS / 4);
    }
    return false;
}

static bool delete_smaller_parts(struct loop_job *job)
{
    struct shelves shelves;
    while (shelves_read(job, &shelves)) {
        struct attempt attempt = {0};
        if (shelves.smallest.room >= shelves.newest.room)
            return true;
        while (attempt_next(job, &attempt))
            gf_job_delete(job->client, job->name, &(gf_part){.name = shelves.smallest.name},
                          attempt.timeout_ms, &attempt.error);
        if (attempt.error.code != GF_OK && attempt.error.code != GF_NOT_FOUND)
            return loop_fail_with(job, &attempt.error);
    }
    return false;
}

bool checkpoint_save_end(struct loop_job *job, struct checkpoint_save *save)
{
    while (save->op != NULL) {
        gf_error error;
        gf_push_result result = {0};
        const gf_code code = loop_wait(job, GF_OK, save->op, &error);
        gf_op_push_result(save->op, &result);
        gf_op_free(save->op);
        save->op = NULL;
        if (code == GF_OK) {
            save->state = NULL;
            save->was_accepted = result.verdict == GF_ACCEPTED;
            return !save->has_smaller_parts || delete_smaller_parts(job);
        }
        if (code != GF_CONFLICT && code != GF_STALE_ROUND && code != GF_NOT_FOUND)
            return save_fail(job, save, &error);
        if ((code == GF_NOT_FOUND && !was_replaced(job, &error)) || !save_submit(job, save))
            return false;
    }
    save->state = NULL;
    return true;
}

/* -- For programs that are no workers ---------------------------------------------------------- */

struct owned_checkpoint {
    gf_checkpoint checkpoint; /* first */
    struct packed_state packed;
};

gf_code gf_checkpoint_read(gf_client *client, const char *name, gf_checkpoint **checkpoint,
                           gf_error *error)
{
    struct loop_job job = {.client = client, .name = (char *)(uintptr_t)name};
    struct checkpoint_head head = {0};
    struct owned_checkpoint *made = calloc(1, sizeof *made);
    gf_job *main = NULL;
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a checkpoint");
    if (loop_describe(&job, &main)) {
        job.id = gf_job_id(main);
        gf_job_free(main);
        if (checkpoint_load(&job, &head, &made->packed) && head.format == 0)
            loop_fail(&job, GF_NOT_FOUND, "job '%s' has no checkpoint of an elastic loop", name);
    }
    made->checkpoint = (gf_checkpoint){.step = head.step, .state = made->packed.state};
    if (job.failure.code == GF_OK)
        *checkpoint = &made->checkpoint;
    else
        gf_checkpoint_free(&made->checkpoint);
    return report_copy(error, &job.failure);
}

void gf_checkpoint_free(gf_checkpoint *checkpoint)
{
    if (checkpoint != NULL)
        packed_state_free(&((struct owned_checkpoint *)checkpoint)->packed);
    free(checkpoint);
}
