#include "stories.h"

static void worker_dies_after_its_header(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    struct actor *w1 = stage_actor(s, "worker 1");
    struct actor *w2 = stage_actor(s, "worker 2");
    s->spec.rules.world_size = 3;
    stage_create(s, w0);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .final = true, .value = 1});
    stage_push(s, w1, (struct line){.worker = 1, .sequence = 1, .final = true, .value = 2});
    stage_header(s, w2, (struct line){.worker = 2, .sequence = 1, .final = true, .value = 4});
    stage_body(s, w2, 50);
    stage_wait(s, 30);
    stage_cut(s, w2);
    stage_tell(s, "The server has applied no part of the push. The worker starts again and repeats "
                  "the push.");
    stage_pull(s, w0, 0, W, 1000);
    stage_wait(s, 200);
    stage_push(s, w2, (struct line){.worker = 2, .sequence = 1, .final = true, .value = 4});
}

static void quorum_grace_late_final(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    struct actor *w1 = stage_actor(s, "worker 1");
    struct actor *w2 = stage_actor(s, "worker 2");
    s->spec.rules.world_size = 3;
    s->spec.rules.quorum = 2;
    s->spec.rules.grace_ms = 100;
    stage_create(s, w0);
    stage_push(s, w2, (struct line){.worker = 2, .sequence = 1, .value = 100});
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .final = true, .value = 1});
    stage_wait(s, 20);
    stage_push(s, w1, (struct line){.worker = 1, .sequence = 1, .final = true, .value = 2});
    stage_tell(s,
               "Two workers are final, so the quorum is reached. The grace time of 100 ms begins.");
    stage_pull(s, w0, 0, W, 5000);
    stage_wait(s, 110);
    stage_tell(s, "Worker 2 was not final in time: the sums of round 0 do not contain its push.");
    stage_push(s, w2, (struct line){.worker = 2, .sequence = 2, .final = true, .value = 200});
    stage_tell(s, "Worker 2 pushes to the next round. If it repeats the discarded push, that is a "
                  "duplicate.");
    stage_push(s, w2, (struct line){.worker = 2, .sequence = 1, .value = 100});
    stage_push(s, w2, (struct line){.round = 1, .worker = 2, .sequence = 1, .value = 100});
}

static void reply_lost_retried_under_the_same_key(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    struct actor *w1 = stage_actor(s, "worker 1");
    stage_create(s, w0);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .final = true, .value = 1});
    stage_cut(s, w0);
    stage_tell(s, "The push is accepted, but the verdict is lost with the connection.");
    stage_wait(s, 40);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .final = true, .value = 1});
    stage_tell(s, "The repeated push is a duplicate, so the push counts once.");
    stage_push(s, w1, (struct line){.worker = 1, .sequence = 1, .final = true, .value = 2});
    stage_pull(s, w0, 0, W, 0);
}

static void round_closes_under_a_body(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    struct actor *w1 = stage_actor(s, "worker 1");
    stage_create(s, w0);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .value = 1});
    stage_header(s, w1, (struct line){.worker = 1, .sequence = 1, .final = true, .value = 2});
    stage_body(s, w1, 75);
    stage_wait(s, 10);
    stage_close_round(s, w0, 0);
    stage_tell(s, "The round does not wait for incomplete bodies. A late push is refused.");
    stage_wait(s, 10);
    stage_body(s, w1, 100);
    stage_pull(s, w0, 0, W, 0);
}

static void staging_full_folded_early(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    struct actor *w1 = stage_actor(s, "worker 1");
    s->spec.round_bytes = 10 * BIG_BYTES;
    stage_limit_memory(s, 12 * BIG_BYTES); /* the job reserves a little more than 10 times BIG */
    stage_create(s, w0);
    stage_tell(s, "The job has reserved room for one push and for accumulators. Its second push "
                  "borrows memory.");
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .node = BIG, .value = 1});
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 2, .node = BIG, .value = 2});
    s->rig.hold_folds = true;
    stage_header(s, w1, (struct line){.worker = 1, .sequence = 1, .node = BIG, .value = 4});
    stage_tell(
        s, "Worker 1 waits: the server does not read its connection until staging memory is free.");
    stage_wait(s, 25);
    stage_pool(s);
    stage_body(s, w1, 100);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 3, .final = true, .node = NONE});
    stage_push(s, w1, (struct line){.worker = 1, .sequence = 2, .final = true, .node = NONE});
    stage_pull(s, w1, 0, BIG, 0);
}

static void job_deleted_under_waiting_pulls(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    struct actor *w1 = stage_actor(s, "worker 1");
    struct actor *boss = stage_actor(s, "operator");
    stage_create(s, w0);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .final = true, .value = 1});
    stage_pull(s, w0, 0, W, 60000);
    stage_pull(s, w1, 0, NONE, 60000);
    stage_header(s, w1, (struct line){.worker = 1, .sequence = 1, .value = 2});
    stage_wait(s, 100);
    stage_delete(s, boss);
    stage_tell(s, "A new job with the same name starts with empty rounds.");
    stage_create(s, boss);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .final = true, .value = 1});
}

static void expected_node_pulled_before_the_close(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    struct actor *w1 = stage_actor(s, "worker 1");
    s->nodes[W].expected = 2;
    stage_create(s, w0);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .node = W, .value = 1});
    stage_pull(s, w0, 0, W, 1000);
    stage_pull(s, w0, 0, B, 50);
    stage_wait(s, 10);
    stage_push(s, w1, (struct line){.worker = 1, .sequence = 1, .node = W, .value = 2});
    stage_tell(s, "Node w has both contributions, so its sum can be pulled in the open round. Node "
                  "b has not.");
    stage_wait(s, 50);
    stage_push(s, w1, (struct line){.worker = 1, .sequence = 2, .node = W, .value = 4});
}

static void two_connections_one_key(struct stage *s)
{
    struct actor *a = stage_actor(s, "connection a");
    struct actor *b = stage_actor(s, "connection b");
    const struct line line = {.worker = 0, .sequence = 7, .final = true, .node = B, .value = 5};
    s->spec.rules.world_size = 1;
    stage_create(s, a);
    stage_header(s, a, line);
    stage_body(s, a, 50);
    stage_header(s, b, line);
    stage_tell(
        s, "Both pushes are granted, because their key is new until the first body is complete.");
    stage_body(s, b, 100);
    stage_body(s, a, 100);
    stage_pull(s, a, 0, B, 0);
}

static void server_killed(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    struct actor *w1 = stage_actor(s, "worker 1");
    stage_use_store(s);
    stage_create(s, w0);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .final = true, .value = 1});
    stage_header(s, w1, (struct line){.worker = 1, .sequence = 1, .final = true, .value = 2});
    stage_body(s, w1, 50);
    stage_wait(s, 10);
    stage_kill(s);
    stage_tell(
        s, "The new server has the accepted push. Worker 1 has no answer, so it repeats its push.");
    s->rig.hold_folds = true;
    stage_push(s, w1, (struct line){.worker = 1, .sequence = 1, .final = true, .value = 2});
    stage_wait(s, 10);
    stage_kill(s);
    stage_tell(s, "The round was closing, so it is folded again.");
    stage_pull(s, w0, 0, W, 0);
    stage_kill(s);
    stage_tell(s, "A closed round keeps its sums and the keys of its pushes.");
    stage_pull(s, w1, 0, W, 0);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .final = true, .value = 1});
}

static void slow_fold(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    s->spec.rules.world_size = 1;
    stage_create(s, w0);
    s->rig.hold_folds = true;
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .final = true, .value = 1});
    stage_tell(s, "Round 0 is being folded, and round 1 is already open.");
    stage_push(s, w0,
               (struct line){.round = 1, .worker = 0, .sequence = 1, .final = true, .value = 2});
    stage_pull(s, w0, 1, W, 1000);
    stage_pull(s, w0, 0, W, 1000);
    stage_wait(s, 70);
    stage_pool(s);
}

static void wrong_shape_for_a_frozen_node(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    struct line line = {.worker = 0, .sequence = 1, .node = FROZEN, .wrong_shape = true};
    s->spec.rules.world_size = 1;
    stage_create(s, w0);
    stage_push(s, w0, line);
    stage_tell(s, "A frozen node ignores tensors of any shape. Other nodes refuse a wrong shape.");
    line.sequence = 2;
    line.node = W;
    stage_push(s, w0, line);
}

static void server_stops(struct stage *s)
{
    struct actor *w0 = stage_actor(s, "worker 0");
    struct actor *w1 = stage_actor(s, "worker 1");
    stage_create(s, w0);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 1, .value = 1});
    stage_header(s, w1, (struct line){.worker = 1, .sequence = 1, .value = 2});
    stage_body(s, w1, 50);
    stage_pull(s, w1, 0, NONE, 60000);
    stage_stop(s);
    stage_push(s, w0, (struct line){.worker = 0, .sequence = 2, .value = 1});
}

const struct story stories[] = {
    {"worker-dies-after-its-header", "Worker 2 dies after its header",
     worker_dies_after_its_header},
    {"quorum-grace-late-final", "Quorum, grace, late final", quorum_grace_late_final},
    {"reply-lost", "The reply is lost, the push retried under the same key",
     reply_lost_retried_under_the_same_key},
    {"round-closes-under-a-body", "A round closes under a body", round_closes_under_a_body},
    {"staging-full", "Staging is full and folded early", staging_full_folded_early},
    {"job-deleted", "A job is deleted under waiting pulls", job_deleted_under_waiting_pulls},
    {"expected-node", "An expected node is pulled before the close",
     expected_node_pulled_before_the_close},
    {"two-connections-one-key", "Two connections, one key", two_connections_one_key},
    {"server-killed", "The server is killed", server_killed},
    {"slow-fold", "The fold is slow, and the next round is full already", slow_fold},
    {"frozen-node", "A wrong shape for a frozen node", wrong_shape_for_a_frozen_node},
    {"server-stops", "The server stops", server_stops},
};
const size_t n_stories = sizeof stories / sizeof *stories;
