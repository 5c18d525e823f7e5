/* Tests shares.c, staging.c, results.c, record.c. */
/* A hostile token plays random series of requests, and repeats a series while that gains memory.
 * Meanwhile a training of another token must complete its rounds, keep its stored state and be able
 * to grow. A third token must be able to start a job. No step may write more records than it has
 * room for, or exceed the memory.
 *
 * A second test plays sweeps: it makes one move with every part of the token, and many times. So a
 * few bytes that a check lets pass add up. Between sweeps, the core can restart from its records.
 * Both tests compare what the token has of each budget with its share.
 *
 * That check reads the accounts of the core. The others use no formula of the core: memory is
 * counted at malloc() and mmap(), and records are written as a store does.
 * GRADFOLD_TEST_TRACE=1 prints all moves and refusals. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "access/token.h"
#include "allocated.h"
#include "core/state.h"
#include "fixture.h"
#include "store/entry.h"

enum {
    MEMORY = 4 << 20, /* is divided like --memory, but headers leave their share to the lists */
    TENSORS = MEMORY / 16 * 12,
    HOSTILE = 40, /* connections of the hostile token; the other tokens have the next two */
    UNREAD_MAX = 2000,
    PULLS_MAX = 100, /* waiting or unread, unless the move is PULLS */
    NAMES = 1 << 16,
    SWEEP_COST = 40000,    /* a sweep takes no further part after this world.cost */
    RECORDED_COST = 15000, /* no restart follows later: the store of the tests gets slow */
    SWEEP_MOVES = 6,
    SEED_COST = 150000,
    NODES_MAX = 256,
    SERIES = 30,
    REPEATS_MAX = 150,
    PATIENCE_MS = 500 /* how long an honest request may wait */
};

/* In the order in which they make sense. */
enum move {
    CREATE,
    PUSH,
    FINISH,
    CLOSE,
    WAIT,
    PULL,
    END,
    DELETE,
    CONTINUE,
    LOSE,
    READ,
    MOVES, /* the others are only in sweeps */
    KEYS = MOVES,
    SCALARS,
    GRACE,
    PULLS,
    RESTART
};

static const char *const move_names[] = {"create",  "push",   "finish",   "close",  "wait", "pull",
                                         "end",     "delete", "continue", "lose",   "read", "keys",
                                         "scalars", "grace",  "pulls",    "restart"};

static struct world {
    struct rig rig;
    struct peer peers[HOSTILE + 2];
    struct push_offer offers[HOSTILE + 2]; /* the last push of each peer */
    struct pull *unread[UNREAD_MAX];
    size_t n_unread;
    struct error verdict; /* of the last honest request; CODE_COUNT: it has no reply yet */
    char job[16], part[16];
    unsigned names, turn, worker;
    unsigned states;   /* number of states that the training has stored */
    unsigned halvings; /* of the size of new parts, so that a series fills the last gap */
    uint64_t sequence, room;
    uint64_t cost;  /* steps so far; a step beside many parts counts more */
    uint64_t lists; /* bytes of the lists that the hostile token had at the last check */
    bool store_is_full, slow_folds;
    bool keeps_records; /* for a restart */
    bool is_refused;    /* a hostile request has got an error */
    bool has_graces;    /* all hostile parts have a quorum */
    bool has_reader;    /* a reader of all jobs sends the pulls of the move PULLS */
} w;

/* What the spec of a part points to, by the id of the part. The records need it for a restart. */
static struct made {
    char job[16], part[16];
    uint64_t elements;
} made[NAMES];

static uint64_t seed, dice;
static bool tracing;
static int64_t allocated_before;
static unsigned char zeros[TENSORS];
static struct mapping shared = {zeros, sizeof zeros, 1};

#define CHECK(condition, ...) ((condition) ? (void)0 : (printf(__VA_ARGS__), puts(""), fail_seed()))

static void print_parts(const struct list *parts)
{
    list_each (link, parts) {
        const struct part *p = list_entry(link, struct part, link);
        printf("%s/%s%s%s%s%s: sums %" PRIu64 " of %" PRIu64 ", lists %" PRIu64
               ", staging of the job %" PRIu64 "\n",
               p->job->name, p->name, p->deleted ? " deleted" : "",
               p->job->ended_ms ? " ended" : "", p->helper ? " helper" : "",
               p->expendable ? " expendable" : "", p->charged_bytes, p->result_bytes,
               part_overhead_bytes(p), p->job->staged_bytes);
    }
}

static void fail_seed(void)
{
    if (tracing) {
        print_parts(&w.rig.core->parts);
        print_parts(&w.rig.core->lingering_parts);
    }
    printf("repeat with GRADFOLD_TEST_SEED=%" PRIu64 " GRADFOLD_TEST_SEEDS=1\n", seed);
    fflush(stdout);
    _Exit(1); /* the core is in the middle of a step */
}

/* splitmix64 (Steele, Lea, Flood 2014). */
static uint32_t below(uint64_t n)
{
    uint64_t z = dice += UINT64_C(0x9e3779b97f4a7c15);
    z = (z ^ (z >> 30)) * UINT64_C(0xbf58476d1ce4e5b9);
    z = (z ^ (z >> 27)) * UINT64_C(0x94d049bb133111eb);
    return (uint32_t)((z ^ (z >> 31)) % n);
}

/* From 1 to max. Each power of two has the same chance. */
static uint32_t any_size(uint32_t max, unsigned powers)
{
    const uint32_t top = (max >> below(powers)) / 2 + 1;
    return (uint32_t)least_of(max, top + below(top));
}

WRAP(void, must_fail, (const char *what, const char *file, int line))
{
    CHECK(false, "%s:%d: broken invariant: %s", file, line, what);
}

/* -- The server around the core -- */

/* What the core holds, without what net/ counts for the connections. */
static uint64_t held(void)
{
    uint64_t outside = pull_bytes(w.n_unread, 0);
    for (int p = 0; p < HOSTILE; p++)
        outside += peer_unbudgeted_bytes(&w.peers[p]);
    return left_of((uint64_t)(allocated - allocated_before), outside);
}

/* A few seeds have so much memory for lists that the numbers of parts and rounds are the limit. */
static uint64_t more_lists(void)
{
    return w.rig.core->overhead.bytes_max - MEMORY / 8;
}

/* The store makes no more room than the step asks for. */
static bool make_room(struct store *store, uint64_t bytes)
{
    (void)store;
    w.room = w.store_is_full ? w.room : bytes;
    return !w.store_is_full;
}

/* A step must also leave the room that is kept, unless a new round has raised that. */
static void check_records(const struct update *update, enum event_kind kind)
{
    static uint64_t log[MEMORY / 8];
    static const struct stored_body elsewhere;
    unsigned char *const start = (unsigned char *)log;
    struct entry_room room = {start, start + sizeof log, false};
    uint64_t kept = core_room_kept(w.rig.core);
    list_each (link, &update->records) {
        struct record r = *list_entry(link, struct record, link);
        if (r.kind == RECORD_PUSH && r.push.key.print.body_bytes >= RECORD_TENSOR_BYTES)
            r.push.stored = &elsewhere;
        if ((r.kind == RECORD_SUMS || r.kind == RECORD_RESTS) &&
            r.sums.bytes >= RECORD_TENSOR_BYTES)
            r.sums.stored = &elsewhere;
        kept = r.kind == RECORD_CLOSING ? 0 : kept;
        entry_write(&room, &r, NULL, 0);
    }
    const uint64_t bytes = (uint64_t)(room.at - start);
    CHECK(bytes == 0 || bytes + kept <= w.room,
          "event %d wrote %" PRIu64 " bytes of records and keeps %" PRIu64
          ", in a room of %" PRIu64,
          kind, bytes, kept, w.room);
}

static void step(struct event event)
{
    struct update update;
    struct pull *sent = NULL;
    w.room = core_room_kept(w.rig.core);
    rig_decide(&w.rig, event, &update);
    check_records(&update, event.kind);
    const int64_t of_core = allocated;
    w.keeps_records &= w.cost < RECORDED_COST;
    if (w.keeps_records)
        record_store_write(&w.rig.records, &update.records);
    allocated = of_core;
    w.cost += 1 + w.rig.core->n_parts / 64;
    CHECK(held() <= MEMORY + TENSORS / 8 + more_lists(), "the core holds %" PRIu64 " bytes",
          held());
    list_each (link, &update.actions) {
        struct action *action = list_entry(link, struct action, link);
        list_remove(link);
        if (action->kind == ACTION_FOLD || action->kind == ACTION_STORE)
            list_append(&w.rig.folds, link);
        if (action->kind != ACTION_REPLY)
            continue;
        const struct reply *reply = action->reply;
        const bool honest = reply->peer >= w.peers + HOSTILE;
        if (tracing && reply->error.code != CODE_OK)
            printf("    peer %td: %s\n", reply->peer - w.peers, reply->error.message);
        if (honest)
            w.verdict = reply->error;
        w.is_refused |= !honest && reply->error.code != CODE_OK;
        if (reply->pull != NULL && reply->error.code == CODE_OK)
            *(honest ? &sent : &w.unread[w.n_unread++]) = reply->pull;
    }
    if (sent != NULL)
        step((struct event){.kind = EVENT_SENT, .pull = sent});
    for (struct peer *peer = w.peers; peer < w.peers + HOSTILE; peer++)
        if (peer->intake.state == INTAKE_REFUSED)
            step((struct event){.kind = EVENT_BODY_DROPPED, .peer = peer});
}

static void run_folds(void)
{
    struct list *link;
    for (int ticks = 0; (link = list_first(&w.rig.folds)) || w.rig.wake_at_ms <= w.rig.now_ms;) {
        if (link == NULL) {
            CHECK(ticks++ < 1000, "the core asks for ticks without end");
            step((struct event){.kind = EVENT_TICK});
            continue;
        }
        const struct action *action = list_entry(link, struct action, link);
        list_remove(link);
        if (action->kind == ACTION_FOLD)
            fold_task_run(action->task);
        step(action->kind == ACTION_FOLD
                 ? (struct event){.kind = EVENT_FOLDED, .task = action->task}
                 : (struct event){.kind = EVENT_STORED, .copy = action->copy});
    }
}

static void end_pull(size_t i, bool lost)
{
    struct pull *pull = w.unread[i];
    w.unread[i] = w.unread[--w.n_unread];
    step((struct event){.kind = lost && pull->view ? EVENT_VIEW_LOST : EVENT_SENT, .pull = pull});
}

static void reconnect(struct peer *peer)
{
    step((struct event){.kind = EVENT_PEER_LOST, .peer = peer});
    peer_init(peer);
    peer->scope = (struct scope){"x", 1};
}

/* Like net/connection.c, it ends the replies that keep memory without a right. */
static void pass_time(uint64_t ms)
{
    w.rig.now_ms += ms;
    for (size_t i = w.n_unread; i-- > 0;)
        if (!w.unread[i]->view && pull_is_overdue(w.unread[i]))
            end_pull(i, true);
    step((struct event){.kind = EVENT_TICK});
}

/* Sends the rest of a granted body, or only half of the next piece. */
static void send_body(struct peer *peer, bool all)
{
    struct intake *intake = &peer->intake;
    unsigned char *to;
    uint64_t room;
    if (intake->state != INTAKE_GRANTED)
        return;
    while (intake->push->sources != NULL && body_copy(intake))
        ;
    while (intake->push->sources == NULL && (to = body_room(intake, &room)) != NULL) {
        memset(to, 0, room);
        body_received(intake, all ? room : room / 2);
        if (!all)
            break;
    }
    if (all)
        step((struct event){.kind = EVENT_BODY_COMPLETE, .peer = peer});
}

static void create(struct peer *peer, struct part_spec spec, uint64_t bytes, uint32_t expected)
{
    static struct node_spec nodes[NODES_MAX];
    struct made *m = &made[w.rig.core->parts_made + 1];
    CHECK(m < made + NAMES, "the test has made too many parts");
    m->elements = bytes / sizeof(float) / spec.n_nodes + 1;
    snprintf(m->job, sizeof m->job, "%s", spec.job);
    snprintf(m->part, sizeof m->part, "%s", spec.name);
    spec.job = m->job;
    spec.name = m->part;
    for (size_t i = 0; i < spec.n_nodes; i++)
        nodes[i] = (struct node_spec){"", DTYPE_F32, &m->elements, 1, true, expected, false};
    spec.nodes = nodes;
    step((struct event){.kind = EVENT_CREATE_JOB, .peer = peer, .spec = &spec});
}

/* The contributions go to the nodes in turn. offer.sources is only a flag. */
static void offer(struct peer *peer, struct push_offer offer)
{
    static struct contribution list[NODES_MAX * 8];
    static struct source sources[NODES_MAX * 8];
    const struct part *part = parts_find(w.rig.core, offer.job, offer.part);
    w.offers[peer - w.peers] = offer;
    for (size_t i = 0; part != NULL && i < offer.n_contributions; i++) {
        const struct node *node = &part->tape.nodes[i % part->tape.size];
        list[i] = (struct contribution){i % part->tape.size, DTYPE_F32, node->shape, 1};
        sources[i] = (struct source){&shared, 1, 0};
        offer.body_bytes += offer.sources == NULL ? node->bytes : 0;
    }
    offer.contributions = list;
    offer.sources = offer.sources == NULL ? NULL : sources;
    offer.weight = 1;
    step((struct event){.kind = EVENT_PUSH, .peer = peer, .offer = &offer});
}

/* -- The honest tokens -- */

static void await(struct peer *peer, const char *what)
{
    for (int ms = 0; w.verdict.code == CODE_COUNT; ms += 50) {
        CHECK(ms <= PATIENCE_MS, "job '%s' waits for its %s", peer->scope.job, what);
        if (ms > 0)
            pass_time(50);
        run_folds();
        send_body(peer, true);
    }
    CHECK(w.verdict.code == CODE_OK, "job '%s' is refused: %s", peer->scope.job, w.verdict.message);
    w.verdict.code = CODE_COUNT;
}

static void start_job(struct peer *peer, uint64_t bytes)
{
    create(peer, (struct part_spec){peer->scope.job, "", .n_nodes = 1, .rules = rig_rules(2)},
           bytes, 0);
    await(peer, "creation");
}

/* The job has two workers. The second one ends the round. */
static void work(struct peer *peer, uint32_t worker)
{
    const char *job = peer->scope.job;
    const struct pull_offer ask = {
        job, "", true, round_open(parts_find(w.rig.core, job, ""))->number, .wait_ms = 60000};
    offer(peer, (struct push_offer){job, "", .worker = worker, .sequence = ++w.sequence,
                                    .final = true, .n_contributions = 1});
    await(peer, "push");
    if (worker == 0)
        return;
    step((struct event){.kind = EVENT_PULL, .peer = peer, .ask = &ask});
    await(peer, "sums");
}

/* The training stores bytes in a part with one round. */
static void store_part(const char *part, uint64_t bytes, bool expendable)
{
    struct peer *peer = &w.peers[HOSTILE];
    create(peer,
           (struct part_spec){"old", part, .helper = true, .expendable = expendable, .n_nodes = 1,
                              .rules = rig_rules(1)},
           bytes, 0);
    await(peer, "new part");
    offer(peer, (struct push_offer){"old", part, .final = true, .n_contributions = 1});
    await(peer, "push to a new part");
    run_folds();
}

static void delete_part(const char *part)
{
    struct peer *peer = &w.peers[HOSTILE];
    step((struct event){.kind = EVENT_DELETE_JOB, .peer = peer, .job = "old", .part = part});
    await(peer, "deletion of a part");
}

static const char *state_name(unsigned number)
{
    return number % 2 == 0 ? "even" : "odd";
}

static void replace_state(void)
{
    store_part(state_name(++w.states), TENSORS / 256, true);
    if (w.states > 1)
        delete_part(state_name(w.states - 1));
}

/* A small training grows to a sixth of the memory: its share of a quarter. The new part needs its
 * size twice, for the push and for the sums. Unread sums can take half of the quarter. */
static void grow(void)
{
    store_part("new", w.rig.core->retired_bytes > 0 ? TENSORS / 48 : TENSORS / 16, below(2) == 0);
    delete_part("new");
}

/* Jobs without a share take two thirds of the memory for nodes and keys. */
static void fill_lists(struct peer *peer)
{
    const struct scope scope = peer->scope;
    char name[16];
    peer->scope.n = 0;
    for (int i = 0; w.rig.core->overhead.bytes_used < w.rig.core->overhead.bytes_max / 3 * 2; i++) {
        snprintf(name, sizeof name, "%d", i);
        create(peer, (struct part_spec){"lists", name, .n_nodes = 16, .rules = rig_rules(1)}, 0, 0);
        await(peer, "creation");
    }
    peer->scope = scope;
}

static void check_others(bool newcomer)
{
    struct peer *peer = &w.peers[HOSTILE + 1];
    w.store_is_full = false;
    work(&w.peers[HOSTILE], w.worker++ % 2);
    CHECK(w.states == 0 || parts_find(w.rig.core, "old", state_name(w.states)) != NULL,
          "the state of the training was deleted");
    if (!newcomer)
        return;
    start_job(peer, TENSORS / 256);
    work(peer, 0);
    work(peer, 1);
    step((struct event){.kind = EVENT_DELETE_JOB, .peer = peer, .job = peer->scope.job});
    await(peer, "deletion");
}

/* -- Shares -- */

static void check_share(const char *what, uint64_t own, uint64_t share)
{
    CHECK(own <= share, "the token has %" PRIu64 " %s, and its share is %" PRIu64, own, what,
          share);
}

/* Jobs that have ended do not count, because the core deletes them when it needs their room. */
static void check_shares(void)
{
    const struct core *core = w.rig.core;
    uint64_t room = core->overhead.bytes_max; /* what the other tokens leave of the lists */
    uint64_t lists = 0, parts = 0, rounds = 0, log = 0, disk = 0, tensors = 0;
    uint64_t accumulators = core->accumulators.bytes_used;
    list_each (link, &core->parts) {
        const struct part *part = list_entry(link, struct part, link);
        room -= part->job->name[0] != 'x' ? part_overhead_bytes(part) : 0;
        if (part->job->name[0] != 'x' || part->job->ended_ms != 0)
            continue;
        check_share("closing rounds in a part", part->n_closing, LIMIT_CLOSING_OF_PART);
        lists += part_overhead_bytes(part);
        parts++;
        rounds += left_of(part->n_closing, 2);
        log += part->stored[RESOURCE_LOG];
        disk += part->stored[RESOURCE_DISK];
    }
    list_each (link, &core->jobs) {
        const struct job *job = list_entry(link, struct job, link);
        if (job->name[0] != 'x')
            accumulators -= job->accumulators.bytes_used;
        else if (job->ended_ms == 0)
            tensors += job->result_bytes + job->staged_bytes;
    }
    if (lists > w.lists) /* else the share may have shrunk */
        check_share("bytes of lists", lists, room * 2 / 3);
    w.lists = lists;
    check_share("parts", parts, LIMIT_ALL_PARTS * 2 / 3);
    check_share("closing rounds", rounds, LIMIT_CLOSING_ROUNDS * 2 / 3);
    check_share("bytes of the log", log, core->config.log_bytes * 2 / 3);
    check_share("bytes of the disk", disk, core->config.disk_bytes * 2 / 3);
    check_share("bytes of tensors", tensors, TENSORS * 3 / 4);
    if (core->stats.folds_running > 0 || has_unfreed(core) || !list_empty(&core->deleted_parts))
        return; /* deleted jobs still have memory */
    check_share("bytes of accumulators", accumulators, core->accumulators.bytes_max * 2 / 3);
    bool has_ended = memory_ended_job(core, UINT64_MAX) != NULL;
    list_each (link, &core->lingering_parts) /* until pass_time() ends their replies */
        has_ended |= list_entry(link, struct part, link)->job->ended_ms != 0;
    if (!has_ended)
        check_share("bytes of lists and pulls", left_of(room, budget_left(&core->overhead)),
                    room * 4 / 5);
}

/* -- The hostile token -- */

/* Returns a connection without a push. If all have one, the oldest is closed. */
static struct peer *free_peer(void)
{
    for (int i = 0; i < HOSTILE && w.peers[++w.turn % HOSTILE].intake.state != INTAKE_NONE; i++)
        ;
    struct peer *peer = &w.peers[w.turn % HOSTILE];
    if (peer->intake.state != INTAKE_NONE)
        reconnect(peer);
    return peer;
}

/* One statement for each number, because the order within an initializer is not defined. */
static void create_any(struct peer *peer)
{
    struct part_spec spec = {w.job, w.part, .rules = rig_rules(1)};
    spec.helper = below(3) == 0;
    spec.expendable = below(4) == 0;
    spec.n_nodes = below(3) == 0 ? any_size(NODES_MAX, 8) : 1;
    spec.rules.world_size = below(12) == 0 ? any_size(1000, 6) : 1 + below(3);
    spec.rules.world_size += w.has_graces;
    spec.rules.quorum = below(3) == 0 || w.has_graces;
    spec.rules.grace_ms = w.has_graces ? 1000 : any_size(100000000, 27);
    spec.rules.carry = below(4) == 0;
    spec.rules.durability = below(3) == 0 ? DURABILITY_MEMORY : DURABILITY_SERVER;
    spec.rules.retain_rounds = below(2) == 0 ? 1 : any_size(32, 5);
    const uint32_t expected = spec.rules.quorum == 0 && below(4) == 0 ? 1 + below(4) : 0;
    create(peer, spec, any_size(TENSORS / 3, below(3) == 0 ? 18 : 6) >> w.halvings, expected);
}

static void push_any(const struct part *part, bool final)
{
    struct push_offer o = {w.job, w.part, .final = final};
    o.n_contributions =
        below(3) > 0 ? part->tape.size : any_size((uint32_t)part->tape.size * 8, 6) - 1;
    o.sources = below(3) == 0 ? &(struct source){0} : NULL;
    o.any_round = below(6) == 0;
    const bool repeats = below(10) == 0, completes = below(final ? 8 : 2) > 0;
    const uint32_t pushes = final ? 3 : any_size(24, 5);
    for (uint32_t i = 0; i < pushes && (part = parts_find(w.rig.core, w.job, w.part)); i++) {
        if (final && i == part->rules.world_size)
            break;
        struct peer *peer = free_peer();
        o.worker = final ? i : 0;
        o.sequence = repeats ? 0 : ++w.sequence;
        offer(peer, o);
        if (!w.slow_folds)
            run_folds();
        send_body(peer, completes);
    }
}

/* Each connection with a push sends its rest, or is lost, or is lost and continues on a new one. */
static void end_pushes(bool loses)
{
    const bool continues = below(2) == 0;
    for (uint32_t p = below(2); p < HOSTILE; p++) {
        struct peer *peer = &w.peers[p];
        struct push_offer o = w.offers[p];
        const bool resumes = continues && peer->intake.state == INTAKE_GRANTED && o.sources == NULL;
        o.skip = peer->intake.check.received;
        if (loses)
            reconnect(peer);
        if (loses && resumes)
            offer(peer, o);
        send_body(peer, !loses);
    }
}

static size_t count_pulls(void)
{
    size_t pulls = w.n_unread;
    for (int p = 0; p < HOSTILE; p++)
        pulls += w.peers[p].n_pulls;
    return pulls;
}

/* The workers take turns. The first final push of a round starts the grace of a quorum. */
static void push_empty(struct peer *peer, const struct part *part, enum move move)
{
    const struct round *open = round_open(part);
    struct push_offer o = {w.job, w.part, .scalars = &(struct scalar){"loss", 1}};
    o.n_scalars = move == SCALARS;
    o.final = move == GRACE || (move == SCALARS && below(2) == 0);
    o.sequence = ++w.sequence;
    o.worker = (uint32_t)((open->number + open->pushes) % part->rules.world_size);
    offer(peer, o);
    send_body(peer, true);
}

/* The scope of a reader of all jobs that has narrowed its token to this job. */
static struct scope reader_scope(void)
{
    static const unsigned char key[TOKEN_KEY_BYTES];
    char root[TOKEN_TEXT_MAX], rules[64], text[TOKEN_TEXT_MAX];
    struct token token;
    token_root(NULL, key, root);
    snprintf(rules, sizeof rules, "role=reader,job=%s", w.job);
    CHECK(token_narrow(root, rules, text, sizeof text, NULL) == CODE_OK &&
              token_parse(text, &token, NULL) == CODE_OK,
          "cannot make a token");
    return (struct scope){w.job, token.scope_bytes};
}

static void pull_many(struct peer *peer, uint64_t round)
{
    const struct pull_offer ask = {w.job, w.part, true, round, .wait_ms = 100000};
    const struct scope scope = peer->scope;
    peer->reads_only = w.has_reader;
    peer->scope = w.has_reader ? reader_scope() : scope;
    for (size_t n = count_pulls(); n < UNREAD_MAX - PULLS_MAX && !w.is_refused; n++)
        step((struct event){.kind = EVENT_PULL, .peer = peer, .ask = &ask});
    peer->reads_only = false;
    peer->scope = scope;
}

static void play(enum move move)
{
    struct peer *peer = free_peer();
    const struct part *part = parts_find(w.rig.core, w.job, w.part);
    const uint64_t open = part == NULL ? 0 : round_open(part)->number;
    struct event event = {.kind = EVENT_DELETE_JOB, .peer = peer, .job = w.job};
    if (move == CREATE) {
        create_any(peer);
    } else if ((move == PUSH || move == FINISH) && part != NULL) {
        push_any(part, move == FINISH);
    } else if (move == CLOSE) {
        const struct close_offer close = {w.job, w.part, true, open};
        step((struct event){.kind = EVENT_CLOSE_ROUND, .peer = peer, .close = &close});
    } else if (move == WAIT) {
        const bool gets_idle = below(8) == 0;
        pass_time(gets_idle ? IDLE_JOB_MS / 3 : any_size(100000, 14));
        if (gets_idle)
            check_others(false);
    } else if (move == PULL && count_pulls() < PULLS_MAX) {
        struct pull_offer ask = {w.job, w.part, below(4) == 0, open, .wait_ms = 100000};
        const uint64_t lent = w.rig.core->stats.lent_bytes + (part == NULL ? 0 : part->grads_bytes);
        ask.view = below(2) == 0 && lent < TENSORS / 32; /* views are in no share: gradfoldd(8) */
        step((struct event){.kind = EVENT_PULL, .peer = peer, .ask = &ask});
    } else if (move == END || move == DELETE) {
        event.when_needed = move == END;
        event.part = below(4) == 0 ? NULL : w.part;
        step(event);
    } else if (move == CONTINUE || move == LOSE) {
        end_pushes(move == LOSE);
    } else if (move == READ) {
        for (const bool lost = below(2) == 0; w.n_unread > 0 && below(8) > 0;)
            end_pull(0, lost);
    } else if (move >= KEYS && move <= GRACE && part != NULL) {
        push_empty(peer, part, move);
    } else if (move == PULLS) {
        pull_many(peer, open);
    }
    if (!w.slow_folds)
        run_folds();
}

/* Without the free blocks of the pools. */
static uint64_t in_use(void)
{
    return left_of(held(), w.rig.core->staging.kept + w.rig.core->results.kept);
}

/* What the hostile token wants to raise. The sizes of malloc() would depend on earlier seeds. */
static uint64_t gain(void)
{
    const struct core *core = w.rig.core;
    return core->staging.used + core->results.used + core->retired_bytes +
           core->reserved_result_bytes + core->overhead.bytes_used + core->accumulators.bytes_used +
           core->stored_peak[RESOURCE_LOG] + w.n_unread + core->stats.pushes_waiting +
           core->stats.pulls_waiting;
}

/* All repetitions of a series get the same random numbers. Only the names can be new. */
static void play_series(void)
{
    static const unsigned chances[] = {70, 45, 65, 15, 20, 55, 20, 25, 10, 10, 5};
    const uint32_t renames = below(4), stride = below(4) == 0 ? 1 + below(MOVES - 1) : 1;
    const bool store_is_full = below(12) == 0;
    w.slow_folds = below(5) == 0;
    if (below(3) == 0)
        snprintf(w.job, sizeof w.job, "x%u", below(3));
    if (below(2) == 0)
        snprintf(w.part, sizeof w.part, "p%u", below(3));
    const uint64_t first = dice;
    uint64_t best = gain();
    w.halvings = 0;
    for (unsigned n = 0, vain = 0; n < REPEATS_MAX && vain < 3; n++) {
        if (renames < 2)
            snprintf(renames == 0 ? w.job : w.part, sizeof w.job, "x%u", w.names++);
        for (uint32_t i = 0; i < MOVES; i++) {
            const enum move move = i * stride % MOVES;
            dice = first + ((uint64_t)move << 32);
            w.store_is_full = store_is_full;
            if (below(100) >= chances[move])
                continue;
            if (tracing)
                printf("%s %s/%s; gain %" PRIu64 "\n", move_names[move], w.job, w.part, gain());
            play(move);
        }
        vain = gain() > best ? 0 : vain + 1;
        best = vain == 0 ? gain() : best;
        w.halvings += vain > 0 && w.halvings < 20;
    }
    dice = first + 1;
}

static void leave(void)
{
    w.keeps_records = false;
    for (int p = 0; p < HOSTILE; p++)
        reconnect(&w.peers[p]);
    run_folds();
    while (w.n_unread > 0)
        end_pull(0, false);
    run_folds();
}

/* The records do not tell what the old core does while the clients leave. */
static void restart(void)
{
    const struct core_config config = w.rig.core->config;
    struct error error;
    leave();
    for (int p = HOSTILE; p < HOSTILE + 2; p++) {
        const struct scope scope = w.peers[p].scope;
        reconnect(&w.peers[p]);
        w.peers[p].scope = scope;
    }
    CHECK(rig_revive(&w.rig, &config, &error) == CODE_OK, "%s", error.message);
    w.rig.ignores_records = w.keeps_records = true;
    pass_time(0);
}

/* Plays the move with the same random numbers, until it is refused. */
static void repeat(enum move move, uint32_t times, uint64_t first)
{
    w.is_refused = false;
    for (uint32_t i = 0; i < times && !w.is_refused; i++) {
        dice = first;
        play(move);
    }
}

/* A seed has only a few moves, so that it tries them in many orders (Groce et al., Swarm Testing,
 * 2012). Most seeds have a theme: moves that work together, and a core in which they can. */
static void choose_moves(enum move moves[static SWEEP_MOVES], struct core_config *config)
{
    static const enum move themes[][4] = {{FINISH, CLOSE, CLOSE, CREATE},
                                          {PUSH, PUSH, RESTART, RESTART},
                                          {KEYS, CLOSE, SCALARS, FINISH},
                                          {KEYS, GRACE, WAIT, RESTART},
                                          {PULLS, CLOSE, END, CREATE}};
    const uint32_t theme = below(20) == 0 ? 0 : 1 + below(6);
    config->job_bytes = theme == 0 ? 16 * MEMORY : config->job_bytes;
    config->records |= theme == 1;
    config->store_copies |= theme == 1;
    w.slow_folds = theme == 0;
    w.has_graces = theme == 3;
    w.has_reader = below(3) == 0;
    for (size_t i = 0; i < SWEEP_MOVES; i++) {
        moves[i] = theme < 5 && i < 4 ? themes[theme][i] : below(RESTART + 1);
        w.keeps_records |= config->records && moves[i] == RESTART;
    }
}

/* Makes equal parts until one is refused, or plays one move with the parts that the token has. */
static void play_sweep(enum move move)
{
    static const uint32_t most[RESTART + 1] = {
        [PUSH] = 8, [FINISH] = 300, [CLOSE] = 300, [KEYS] = 2048, [SCALARS] = 2048};
    const uint32_t times = most[move] == 0 ? 1
                           : below(4) == 0 ? most[move]
                                           : any_size(most[move], 11);
    uint32_t parts = below(2) == 0 ? any_size(64, 6) : LIMIT_ALL_PARTS;
    if (parts == LIMIT_ALL_PARTS && more_lists() > 0 && below(4) > 0)
        parts = 80; /* enough for all closing rounds; thousands of parts make steps slow */
    const uint32_t parts_of_job = below(4) == 0 ? any_size(64, 6) : 1;
    const uint64_t most_cost = w.cost + SWEEP_COST;
    w.slow_folds ^= below(w.slow_folds && more_lists() == 0 ? 3 : 6) == 0;
    w.halvings = below(w.keeps_records ? 8 : 16);
    w.is_refused = false;
    const uint64_t first = dice;
    if (tracing)
        printf("%s %u times with %u parts%s; lists %" PRIu64 "\n", move_names[move], times, parts,
               w.slow_folds ? ", slow folds" : "", (uint64_t)w.rig.core->overhead.bytes_used);
    if (move == RESTART && w.keeps_records) {
        restart();
    } else if (move == CREATE) {
        for (uint32_t i = 0; i < parts && !w.is_refused; i++) {
            snprintf(w.job, sizeof w.job, "x%u", w.names += i % parts_of_job == 0);
            snprintf(w.part, sizeof w.part, "p%u", i % parts_of_job);
            repeat(CREATE, 1, first);
        }
    } else if (move == WAIT || (move >= CONTINUE && move <= READ)) {
        play(move);
    } else if (move != RESTART) {
        uint32_t n = 0;
        for (uint64_t id = w.rig.core->parts_made; id > 0 && n < parts && w.cost < most_cost;
             id--) {
            const struct part *part = parts_find(w.rig.core, made[id].job, made[id].part);
            if (part == NULL || part->id != id || made[id].job[0] != 'x')
                continue;
            memcpy(w.job, made[id].job, sizeof w.job);
            memcpy(w.part, made[id].part, sizeof w.part);
            repeat(move, times, first);
            n++;
        }
    }
    dice = first + (UINT64_C(1) << 32);
}

static void one_seed(bool sweeps)
{
    dice = seed << 20;
    const uint32_t store = below(3); /* none, in memory, on a disk */
    struct core_config config = rig_config_of(TENSORS);
    config.memory_bytes = TENSORS;
    config.accumulator_bytes = MEMORY / 8;
    config.job_bytes = MEMORY / 8;
    config.continue_bytes_min = 4096;
    config.uses_segments = below(2) == 0;
    config.records = store > 0;
    config.store_copies = store == 2;
    config.log_bytes = config.disk_bytes = below(2) == 0 ? 2 * MEMORY : LIMIT_LOG_BYTES;
    w = (struct world){.verdict.code = CODE_COUNT, .job = "x"};
    enum move moves[SWEEP_MOVES];
    if (sweeps)
        choose_moves(moves, &config);
    assert_true(rig_init(&w.rig, &config));
    allocated_before = allocated;
    w.rig.now_ms = 1;
    w.rig.ignores_records = true;
    w.rig.has_room = config.records ? make_room : NULL;
    for (int p = 0; p < HOSTILE + 2; p++) {
        peer_init(&w.peers[p]);
        w.peers[p].scope = (struct scope){p < HOSTILE ? "x" : p == HOSTILE ? "old" : "new", 1};
    }
    const uint32_t bytes = any_size(w.keeps_records ? TENSORS / 48 : TENSORS / 24, 6);
    const bool is_small = bytes <= TENSORS / 192;
    const uint32_t grows_after = is_small ? below(SERIES) : SERIES;
    start_job(&w.peers[HOSTILE], bytes);
    while (w.worker < 6) /* until the training has all its rounds */
        check_others(false);
    const bool lists_are_full = below(4) == 0 && more_lists() == 0;
    while (w.states < 2 && (!is_small || lists_are_full))
        replace_state();
    if (lists_are_full)
        fill_lists(&w.peers[HOSTILE + 1]);
    const uint64_t honest = in_use();
    for (uint32_t i = 0; i < SERIES && (!sweeps || w.cost < SEED_COST); i++) {
        if (sweeps)
            play_sweep(i == 0 ? CREATE : moves[below(SWEEP_MOVES)]);
        else
            play_series();
        check_shares();
        if (sweeps && w.slow_folds) /* the others would wait for these folds */
            continue;
        check_others(true);
        if (i == grows_after && !lists_are_full)
            grow();
        if (i % 8 == 7 && !lists_are_full)
            replace_state();
        pass_time(1);
        /* Two thirds, and half of the rest for replies. What the core may delete does not count. */
        if (memory_ended_job(w.rig.core, UINT64_MAX) == NULL)
            CHECK(in_use() <= honest + (MEMORY + more_lists()) / 6 * 5,
                  "the token holds %" PRIu64 " bytes", in_use() - honest);
    }
    leave();
    rig_free(&w.rig);
}

static uint64_t setting(const char *name, uint64_t otherwise)
{
    const char *text = getenv(name);
    return text == NULL ? otherwise : strtoull(text, NULL, 10);
}

static void play_seeds(uint64_t n, bool sweeps)
{
    const uint64_t first = setting("GRADFOLD_TEST_SEED", 1);
    const uint64_t seeds = setting("GRADFOLD_TEST_SEEDS", n / setting("GRADFOLD_TEST_SCALE", 1));
    tracing = setting("GRADFOLD_TEST_TRACE", 0) != 0;
    for (seed = first; seed < first + seeds; seed++)
        one_seed(sweeps);
}

static void no_series_of_requests_harms_another_token(void **state)
{
    (void)state;
    play_seeds(400, false);
}

static void no_sweep_over_many_parts_gets_beyond_a_share(void **state)
{
    (void)state;
    play_seeds(160, true);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(no_series_of_requests_harms_another_token),
        cmocka_unit_test(no_sweep_over_many_parts_gets_beyond_a_share),
    };
    return cmocka_run_group_tests_name("core: a hostile token", tests, NULL, NULL);
}
