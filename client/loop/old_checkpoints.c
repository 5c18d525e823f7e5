/* Reads the checkpoint of an elastic job of the release 0.12, so that its model can be exported.
 *
 * Such a checkpoint is the newest round of a part "checkpoint-BYTES", with a head and a packed state.
 * A job can have several of these parts. */
#include <string.h>

#include "base/body_hash.h"
#include "link/report.h"
#include "loop/checkpoints.h"

#define PART_PREFIX "checkpoint-"

enum {
    FORMAT = 1,
    NODE_HEAD = 0,
    NODE_STATE = 1
};

struct old_head {
    uint64_t format;
    uint64_t step;
    uint64_t bytes;
    uint64_t hash;
    uint64_t is_finish;
};

/* Sets the bytes of the node with the state. 0: the part has no checkpoint. */
static gf_code read_room(gf_client *client, const char *job, const gf_part *part, uint64_t *room,
                         gf_error *error)
{
    gf_job *described = NULL;
    gf_node node;
    const gf_code code = gf_job_describe(client, job, part, GF_DEFAULT_TIMEOUT, &described, error);
    const bool has_state = code == GF_OK && gf_job_open_round(described) > 0 &&
                           gf_job_node(described, NODE_STATE, &node) && node.dtype == GF_I32 &&
                           node.ndim == 1;
    *room = has_state ? node.shape[0] * sizeof(int32_t) : 0;
    gf_job_free(described);
    return code;
}

static gf_code read_part(gf_client *client, const char *job, const gf_part *part,
                         struct loaded_checkpoint *to, gf_error *error)
{
    struct old_head head;
    uint64_t room;
    gf_code code = read_room(client, job, part, &room, error);
    if (code != GF_OK || room == 0 ||
        (code = packed_state_reserve(&to->packed, room, 0, error)) != GF_OK)
        return code;
    gf_gradient wanted[] = {{.node = NODE_HEAD, .data = &head, .bytes = sizeof head},
                            {.node = NODE_STATE, .data = to->packed.data, .bytes = room}};
    const gf_pull_args pull = {.size = sizeof pull,
                               .job = job,
                               .part = part,
                               .round = GF_NEWEST_ROUND,
                               .gradients = wanted,
                               .n_gradients = 2};
    if ((code = gf_pull(client, &pull, NULL, error)) != GF_OK)
        return code;
    if (head.format != FORMAT || head.bytes > room ||
        xxh3(to->packed.data, head.bytes, 0) != head.hash)
        return report(error, GF_CHECKSUM_MISMATCH, "the checkpoint of job '%s' is damaged", job);
    to->packed.bytes = head.bytes;
    to->head = (struct checkpoint_head){.exists = true, .step = head.step};
    return packed_state_parse(&to->packed, error);
}

gf_code old_checkpoint_load(gf_client *client, const char *job, struct loaded_checkpoint *to,
                            gf_error *error)
{
    gf_job_names *parts = NULL;
    gf_code code = gf_job_describe(client, job, NULL, GF_DEFAULT_TIMEOUT, NULL, error);
    if (code == GF_OK)
        code = gf_job_list_parts(client, job, NULL, GF_DEFAULT_TIMEOUT, &parts, error);
    for (size_t i = 0; code == GF_OK && i < gf_job_names_count(parts); i++) {
        const gf_part part = {.name = gf_job_names_get(parts, i)};
        struct loaded_checkpoint read = {0};
        if (strncmp(part.name, PART_PREFIX, strlen(PART_PREFIX)) == 0)
            code = read_part(client, job, &part, &read, error);
        if (read.head.exists && (!to->head.exists || read.head.step > to->head.step)) {
            packed_state_free(&to->packed);
            *to = read;
        } else {
            packed_state_free(&read.packed);
        }
    }
    gf_job_names_free(parts);
    return code;
}
