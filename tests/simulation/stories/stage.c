#include "stage.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include "tell.h"

static struct core_config stage_config(bool records)
{
    struct core_config config = rig_config();
    config.fold_tasks = 1;
    config.records = records;
    return config;
}

static void watch(struct rig *rig, const struct action *action)
{
    struct stage *s = (struct stage *)rig;
    rig_forget(rig); /* the stories need no copies of replies */
    if (action != NULL)
        tell_action(s, action);
    else
        tell(s, "pool", "->", "folded");
}

static void start_core(struct stage *s, bool records)
{
    const struct core_config config = stage_config(records);
    must(rig_init(&s->rig, &config));
    s->rig.watch = watch;
}

void stage_open(struct stage *s, FILE *out)
{
    static const uint64_t shapes[STAGE_NODES][2] = {{4}, {2}, {3}, {12, 1024}};
    *s = (struct stage){.out = out};
    s->nodes[W] = (struct node_spec){
        "w", DTYPE_F32, shapes[W], 1, true, 0, false, false, .rounding = ROUNDING_OFF};
    s->nodes[B] = (struct node_spec){
        "b", DTYPE_I32, shapes[B], 1, true, 0, false, false, .rounding = ROUNDING_OFF};
    s->nodes[FROZEN] = (struct node_spec){"frozen", DTYPE_F32, shapes[FROZEN],          1, false, 0,
                                          false,    false,     .rounding = ROUNDING_OFF};
    s->nodes[BIG] = (struct node_spec){
        "big", DTYPE_F32, shapes[BIG], 2, true, 0, false, false, .rounding = ROUNDING_OFF};
    s->spec = (struct part_spec){.job = "train",
                                 .name = "",
                                 .nodes = s->nodes,
                                 .n_nodes = STAGE_NODES,
                                 .rules = rig_rules(2)};
    start_core(s, false);
}

void stage_limit_memory(struct stage *s, uint64_t bytes)
{
    struct core_config config = stage_config(false);
    config.memory_bytes = bytes;
    rig_free(&s->rig);
    must(rig_init(&s->rig, &config));
    s->rig.watch = watch;
}

void stage_use_store(struct stage *s)
{
    rig_free(&s->rig);
    start_core(s, true);
}

struct actor *stage_actor(struct stage *s, const char *name)
{
    must(s->n_actors < STAGE_ACTORS);
    struct actor *a = &s->actors[s->n_actors];
    a->name = name;
    a->peer = (int)s->n_actors++;
    return a;
}

void stage_pool(struct stage *s)
{
    s->rig.hold_folds = false;
    rig_run_folds(&s->rig);
    rig_advance(&s->rig, 0);
}

void stage_wait(struct stage *s, uint64_t ms)
{
    uint64_t until = s->rig.now_ms + ms;
    while (s->rig.wake_at_ms <= until)
        rig_advance(&s->rig, s->rig.wake_at_ms - s->rig.now_ms);
    s->rig.now_ms = until;
}

/* -- What actors do -- */

static struct intake *intake_of(struct stage *s, const struct actor *a)
{
    return &s->rig.peers[a->peer].intake;
}

void stage_create(struct stage *s, struct actor *a)
{
    tell(s, a->name, "->",
         "create job train: %" PRIu32 " workers, quorum %" PRIu32 ", grace %" PRIu64 " ms",
         s->spec.rules.world_size,
         s->spec.rules.quorum == 0 ? s->spec.rules.world_size : s->spec.rules.quorum,
         s->spec.rules.grace_ms);
    rig_create(&s->rig, a->peer, &s->spec);
}

void stage_delete(struct stage *s, struct actor *a)
{
    tell(s, a->name, "->", "delete job train");
    rig_delete(&s->rig, a->peer, "train");
}

void stage_close_round(struct stage *s, struct actor *a, uint64_t round)
{
    tell(s, a->name, "->", "close round %" PRIu64, round);
    rig_close(&s->rig, a->peer, "train", round);
}

void stage_header(struct stage *s, struct actor *a, struct line line)
{
    static const uint64_t wrong[] = {7};
    a->value = line.value;
    a->offer = (struct push_offer){.job = "train",
                                   .has_round = true,
                                   .round = line.round,
                                   .worker = line.worker,
                                   .sequence = line.sequence,
                                   .weight = 1,
                                   .final = line.final,
                                   .contributions = &a->contribution};
    if (line.node != NONE) {
        const struct node_spec *node = &s->nodes[line.node];
        a->contribution = (struct contribution){(uint64_t)line.node, node->dtype,
                                                line.wrong_shape ? wrong : node->shape,
                                                line.wrong_shape ? 1 : node->ndim};
        a->offer.n_contributions = 1;
        a->offer.body_bytes = 4;
        for (size_t d = 0; d < a->contribution.ndim; d++)
            a->offer.body_bytes *= a->contribution.shape[d];
    }
    tell(s, a->name, "->",
         "push as worker %" PRIu32 ", round %" PRIu64 ", sequence %" PRIu64 ": %s%s%s", line.worker,
         line.round, line.sequence, line.node == NONE ? "no tensor" : s->nodes[line.node].name,
         line.wrong_shape ? " of shape [7]" : "", line.final ? ", final" : "");
    rig_offer(&s->rig, a->peer, &a->offer);
}

static void fill(const struct actor *a, unsigned char *to, uint64_t bytes)
{
    int32_t integer = (int32_t)a->value;
    const void *element = a->contribution.dtype == DTYPE_I32 ? (const void *)&integer : &a->value;
    for (uint64_t i = 0; i + 4 <= bytes; i += 4)
        memcpy(to + i, element, 4);
}

void stage_body(struct stage *s, struct actor *a, unsigned percent)
{
    uint64_t room;
    must(intake_of(s, a)->state == INTAKE_GRANTED);
    unsigned char *to = body_room(intake_of(s, a), &room);
    uint64_t bytes = a->offer.body_bytes * percent / 100;
    if (bytes > room)
        bytes = room;
    fill(a, to, bytes);
    body_received(intake_of(s, a), bytes);
    if (bytes < room || percent < 100)
        tell(s, a->name, "->", "%" PRIu64 " of %" PRIu64 " bytes of the body",
             a->offer.body_bytes - room + bytes, a->offer.body_bytes);
    if (bytes < room)
        return;
    tell(s, a->name, "->", "the body, complete");
    rig_step(&s->rig, (struct event){.kind = EVENT_BODY_COMPLETE, .peer = &s->rig.peers[a->peer]});
}

void stage_push(struct stage *s, struct actor *a, struct line line)
{
    stage_header(s, a, line);
    if (intake_of(s, a)->state == INTAKE_GRANTED)
        stage_body(s, a, 100);
}

void stage_pull(struct stage *s, struct actor *a, uint64_t round, int node, uint64_t wait_ms)
{
    uint64_t id = (uint64_t)node;
    struct pull_offer ask = {.job = "train",
                             .has_round = true,
                             .round = round,
                             .nodes = &id,
                             .n_nodes = node == NONE ? 0 : 1,
                             .wait_ms = wait_ms};
    tell(s, a->name, "->", "pull round %" PRIu64 ": %s, waits up to %" PRIu64 " ms", round,
         node == NONE ? "all nodes" : s->nodes[node].name, wait_ms);
    rig_pull(&s->rig, a->peer, &ask);
}

void stage_kill(struct stage *s)
{
    const struct core_config config = stage_config(true);
    tell(s, "operator", "--", "the server is killed, and started again");
    rig_restart(&s->rig, &config);
}

void stage_cut(struct stage *s, struct actor *a)
{
    tell(s, a->name, "--", "the connection is cut");
    rig_lose(&s->rig, a->peer);
}

void stage_stop(struct stage *s)
{
    tell(s, "operator", "->", "stop");
    rig_step(&s->rig, (struct event){.kind = EVENT_STOP});
}

void stage_close(struct stage *s)
{
    struct core_stats stats;
    s->rig.hold_folds = false;
    for (unsigned i = 0; i < s->n_actors; i++)
        rig_lose(&s->rig, s->actors[i].peer);
    core_stats(s->rig.core, &stats);
    bool empty = stats.staging_used + stats.accumulators_used == 0;
    fprintf(s->out,
            "\nAt the end: accepted %" PRIu64 ", duplicates %" PRIu64 ", rounds closed %" PRIu64
            "; %s.\n",
            stats.pushes_accepted, stats.pushes_duplicate, stats.rounds_closed,
            empty ? "nothing is staged" : "what the open round got is staged");
    rig_free(&s->rig);
}
