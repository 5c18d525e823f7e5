#include "store/entry.h"

#include <string.h>

#include "core/requests.h"
#include "core/rounds/slots.h"
#include "memory/pool.h"

/* -- The format: changes need a new FORMAT in store/state_log.c -- */

#define IN_ENTRY UINT64_MAX /* an offset which means that the tensors follow in the entry */

/* Followed by the names of the job and the part, the nodes, the uid, and what the flags announce. */
struct entry_part {
    struct entry head;
    uint64_t grace_ms;
    uint64_t round_bytes;
    uint32_t world_size;
    uint32_t quorum;
    int32_t reduction;
    int32_t accumulation;
    int32_t non_finite;
    uint32_t retain_rounds;
    uint32_t error_feedback;
    uint32_t internal;
    uint32_t number;
    uint32_t flags;
    uint64_t n_nodes;
};

enum {
    PART_HAS_ELASTIC_SPEC = 8, /* struct entry_elastic_spec */
    PART_HOLDS_WEIGHTS = 16,   /* since format 11 */
    PART_IS_SHARE = 32,        /* struct entry_spread, before the uid; since format 11 */
    PART_SUMS_BY_DEFAULT = 64, /* format 11 may lack it */
    /* Since format 12, before the uid. */
    PART_HAS_OPTIMIZER = 128, /* struct entry_optimizer */
    PART_HAS_GOT_QUORUM = 256 /* first_quorum_round */
};

struct entry_optimizer {
    uint32_t kind;
    uint16_t nesterov;
    uint16_t rowwise;
    double numbers[7];
};

struct entry_init {
    double low;
    double high;
    uint64_t seed;
};

struct entry_spread {
    uint64_t servers_hash;
    uint32_t servers;
    uint32_t model_nodes;
};

struct entry_elastic_spec { /* followed by the settings */
    uint32_t microbatches;
    uint32_t rounding;
    uint64_t gradients_hash;
    uint32_t reduction;
    uint32_t padding;
};

enum {
    NODE_AUXILIARY = 1,
    NODE_LOSS = 2,
    NODE_TABLE = 4, /* `expected` has the node's `rows` */
    /* Since format 12, behind the name. */
    NODE_HAS_OPTIMIZER = 8, /* struct entry_optimizer */
    NODE_HAS_INIT = 16,     /* struct entry_init */
    NODE_HAS_CAPACITY = 32
};

struct entry_node { /* followed by the shape and the name */
    int32_t dtype;
    uint16_t requires_grad;
    uint16_t flags;
    uint32_t expected;
    uint32_t ndim;
};

/* What entry_push.checksum is. */
enum {
    CHECKSUM_OF_CLIENT = 1,
    CHECKSUM_BODY_HASH = 2
};

enum {
    PUSH_FINAL = 1,
    PUSH_HAS_RATES = 8, /* a double for each term, behind the terms; since format 12 */
    /* These flags need no new format, because a server may ignore them. */
    PUSH_LACKS_WEIGHT = 2,
    PUSH_IS_AWAITED = 4
};

struct entry_push { /* followed by the terms and a small body; also a blob */
    struct entry head;
    uint64_t sequence;
    uint64_t contributions[2];
    uint64_t body_bytes;
    uint64_t checksum;
    uint32_t worker;
    uint32_t ignored;
    uint32_t checksum_kind;
    uint32_t flags;
    uint32_t weight;
    uint32_t client; /* 0: unknown. Older servers write 0, and ignore the field */
    uint64_t n_terms;
    uint64_t offset; /* offset of the body in the file `tensors`, or IN_ENTRY */
    uint64_t hash;   /* hash of the body, if it is in the file `tensors` */
};

struct entry_term {
    uint64_t offset;
    uint32_t node;
    uint32_t dtype_and_length; /* the dtype in the low byte */
};

struct entry_sums { /* followed by the counts and small sums; residuals have no counts */
    struct entry head;
    uint64_t bytes;
    uint64_t n_nodes; /* 0: no node has a contribution */
    uint64_t offset;  /* offset of the sums in the file `tensors`, or IN_ENTRY */
    uint64_t hash;    /* hash of the sums, if they are in the file `tensors` */
};

struct entry_sum {
    uint32_t contributions;
    uint32_t weight;
    uint64_t out_of_range;
};

struct entry_reservation {
    struct entry head;
    uint64_t sums;
    uint64_t staging;
    uint64_t accumulators;
    uint64_t keys;
    uint64_t unused;
    uint64_t values;
};

/* Followed by the serials of the checkpoint, the kept ones, and with `has_spec` the spec. The end of a
 * dispute and the witness may follow. A server that ignores those two still reads the job whole, so
 * they need no later format. */
struct entry_elastic_job {
    struct entry head;
    uint64_t is_replica;
    uint64_t saved_step;
    uint64_t lineage;
    uint64_t has_spec;
    uint64_t planned_steps;
    uint64_t has_finish;
    uint64_t finish_step;
    uint64_t step;
    uint64_t hash;
    uint64_t non_finite;
    uint64_t n_blobs;
    uint64_t n_kept;
};

struct entry_tombstone { /* followed by the name of the job */
    struct entry head;
    uint64_t run;
    uint64_t is_superseded;
};

/* -- Writing -- */

static uint64_t whole_words(uint64_t bytes)
{
    return (bytes + 7) / 8 * 8;
}

static void *put_room(struct entry_room *room, uint64_t bytes)
{
    if (room->full || bytes > (uint64_t)(room->end - room->at)) {
        room->full = true;
        return NULL;
    }
    void *at = room->at;
    room->at += bytes;
    return at;
}

/* Appends bytes, and zeros up to the next word. from: NULL is allowed with 0 bytes. */
static void put_bytes(struct entry_room *room, const void *from, uint64_t bytes)
{
    unsigned char *to = put_room(room, whole_words(bytes));
    if (to == NULL || bytes == 0)
        return;
    memcpy(to, from, bytes);
    memset(to + bytes, 0, whole_words(bytes) - bytes);
}

static void put_name(struct entry_room *room, const char *name)
{
    put_bytes(room, name, strlen(name) + 1);
}

/* Writes nothing for nullptr. */
static void put_optimizer(struct entry_room *room, const struct optimizer *from)
{
    if (from == nullptr)
        return;
    struct entry_optimizer entry = {from->kind, from->nesterov, from->rowwise, {}};
    static_assert(sizeof entry.numbers == sizeof from->numbers);
    memcpy(entry.numbers, from->numbers, sizeof entry.numbers);
    put_bytes(room, &entry, sizeof entry);
}

static void put_node(struct entry_room *room, const struct node_spec *n)
{
    struct entry_node node = {
        .dtype = n->dtype,
        .requires_grad = n->requires_grad,
        .flags =
            (n->auxiliary ? NODE_AUXILIARY : 0) | (n->is_loss ? NODE_LOSS : 0) |
            (n->rows > 0 ? NODE_TABLE : 0) | (n->optimizer != nullptr ? NODE_HAS_OPTIMIZER : 0) |
            (n->init != nullptr ? NODE_HAS_INIT : 0) | (n->capacity > 0 ? NODE_HAS_CAPACITY : 0),
        .expected = n->rows > 0 ? n->rows : n->expected,
        .ndim = (uint32_t)n->ndim};
    put_bytes(room, &node, sizeof node);
    put_bytes(room, n->shape, n->ndim * sizeof *n->shape);
    put_name(room, n->name);
    put_optimizer(room, n->optimizer);
    if (n->init != nullptr)
        put_bytes(room, &(struct entry_init){n->init->low, n->init->high, n->init->seed},
                  sizeof(struct entry_init));
    if (n->capacity > 0)
        put_bytes(room, &n->capacity, sizeof n->capacity);
}

static void put_part(struct entry_room *room, const struct part_spec *spec)
{
    const struct part_rules *rules = &spec->rules;
    struct entry_part part = {.grace_ms = rules->grace_ms,
                              .round_bytes = spec->round_bytes,
                              .world_size = rules->world_size,
                              .quorum = rules->quorum,
                              .reduction = (int32_t)rules->reduction,
                              .accumulation = (int32_t)rules->accumulation,
                              .non_finite = (int32_t)rules->non_finite,
                              .retain_rounds = rules->retain_rounds,
                              .error_feedback = rules->error_feedback,
                              .internal = spec->internal,
                              .flags = (spec->has_elastic_spec ? PART_HAS_ELASTIC_SPEC : 0u) |
                                       (rules->holds_weights ? PART_HOLDS_WEIGHTS : 0u) |
                                       (rules->sums_by_default ? PART_SUMS_BY_DEFAULT : 0u) |
                                       (spec->optimizer != nullptr ? PART_HAS_OPTIMIZER : 0u) |
                                       (rules->first_quorum_round > 0 ? PART_HAS_GOT_QUORUM : 0u) |
                                       (spec->spread.servers > 0 ? PART_IS_SHARE : 0u),
                              .number = spec->number,
                              .n_nodes = spec->n_nodes};
    put_bytes(room, &part, sizeof part);
    put_name(room, spec->job);
    put_name(room, spec->name);
    for (size_t i = 0; i < spec->n_nodes; i++)
        put_node(room, &spec->nodes[i]);
    const struct entry_spread spread = {spec->spread.servers_hash, spec->spread.servers,
                                        spec->spread.model_nodes};
    if (spread.servers > 0)
        put_bytes(room, &spread, sizeof spread);
    put_optimizer(room, spec->optimizer);
    if (rules->first_quorum_round > 0)
        put_bytes(room, &rules->first_quorum_round, sizeof rules->first_quorum_round);
}

/* Ends the entry of a part that is not elastic. It is optional, and a server may ignore it. */
static void put_origin(struct entry_room *room, const struct part_spec *spec)
{
    if (spec->training == 0 && spec->given_names == NULL)
        return;
    put_bytes(room, &spec->training, sizeof spec->training);
    if (spec->given_names != NULL)
        put_name(room, spec->given_names);
}

static void put_elastic_spec(struct entry_room *room, const struct elastic_spec *from)
{
    const struct entry_elastic_spec spec = {from->microbatches, from->rounding,
                                            from->gradients_hash, from->reduction, 0};
    put_bytes(room, &spec, sizeof spec);
    put_name(room, from->settings);
}

static void put_elastic_job(struct entry_room *room, const struct elastic_change *change)
{
    const struct entry_elastic_job elastic = {.is_replica = change->is_replica,
                                              .saved_step = change->saved_step,
                                              .lineage = change->lineage,
                                              .has_spec = change->has_spec,
                                              .planned_steps = change->planned_steps,
                                              .has_finish = change->has_finish,
                                              .finish_step = change->finish_step,
                                              .step = change->step,
                                              .hash = change->hash,
                                              .non_finite = change->non_finite,
                                              .n_blobs = change->n_blobs,
                                              .n_kept = change->n_kept};
    put_bytes(room, &elastic, sizeof elastic);
    put_bytes(room, change->blobs, change->n_blobs * sizeof *change->blobs);
    put_bytes(room, change->kept, change->n_kept * sizeof *change->kept);
    if (change->has_spec)
        put_elastic_spec(room, &change->spec);
    if (change->disputed_until == 0 && change->witness == NULL)
        return;
    put_bytes(room, &change->disputed_until, sizeof change->disputed_until);
    put_name(room, change->witness != NULL ? change->witness : "");
}

static void put_push(struct entry_room *room, const struct record *record)
{
    const struct idempotency_key *key = &record->push.key;
    uint32_t n_terms = record->push.n_terms;
    uint64_t body_bytes = n_terms == 0 ? 0 : key->digest.body_bytes;
    const struct stored_body *stored = n_terms == 0 ? NULL : record->push.stored;
    struct entry_push *push = put_room(room, sizeof *push);
    if (push == NULL)
        return;
    push->sequence = key->sequence;
    push->contributions[0] = key->digest.contributions[0];
    push->contributions[1] = key->digest.contributions[1];
    push->body_bytes = key->digest.body_bytes;
    push->checksum = key->digest.checksum;
    push->worker = key->worker;
    push->ignored = key->ignored;
    push->checksum_kind = key->digest.has_checksum ? CHECKSUM_OF_CLIENT : CHECKSUM_BODY_HASH;
    push->flags = key->digest.final ? PUSH_FINAL : 0u;
    push->flags |= record->push.lacks_weight ? PUSH_LACKS_WEIGHT : 0u;
    push->flags |= record->push.is_awaited ? PUSH_IS_AWAITED : 0u;
    push->flags |= record->push.rates != nullptr ? PUSH_HAS_RATES : 0u;
    push->weight = key->digest.weight;
    push->client = key->client;
    push->n_terms = n_terms;
    push->offset = stored != NULL ? stored->offset : IN_ENTRY;
    push->hash = stored == NULL ? 0 : stored->hash;
    struct entry_term *terms = put_room(room, n_terms * sizeof *terms);
    for (uint32_t i = 0; terms != NULL && i < n_terms; i++)
        terms[i] = (struct entry_term){.offset = record->push.terms[i].offset,
                                       .node = record->push.terms[i].node,
                                       .dtype_and_length = (uint32_t)record->push.terms[i].dtype |
                                                           record->push.terms[i].length << 8};
    if (record->push.rates != nullptr)
        put_bytes(room, record->push.rates, n_terms * sizeof *record->push.rates);
    if (push->offset == IN_ENTRY)
        put_bytes(room, record->push.body, body_bytes);
}

static void put_sums(struct entry_room *room, const struct record *record)
{
    size_t n = record->sums.nodes == NULL ? 0 : record->sums.n_nodes;
    const bool empty = n == 0 && record->kind == RECORD_SUMS;
    const struct stored_body *stored = record->sums.stored;
    struct entry_sums sums = {.bytes = empty ? 0 : record->sums.bytes,
                              .n_nodes = n,
                              .offset = stored != NULL ? stored->offset : IN_ENTRY,
                              .hash = stored == NULL ? 0 : stored->hash};
    put_bytes(room, &sums, sizeof sums);
    struct entry_sum *nodes = put_room(room, n * sizeof *nodes);
    for (size_t i = 0; nodes != NULL && i < n; i++)
        nodes[i] = (struct entry_sum){.contributions = record->sums.nodes[i].contributions,
                                      .weight = record->sums.nodes[i].weight,
                                      .out_of_range = record->sums.nodes[i].out_of_range};
    if (sums.offset == IN_ENTRY)
        put_bytes(room, record->sums.data, sums.bytes);
}

static void put_reservation(struct entry_room *room, const struct reservation *reserved)
{
    const struct entry_reservation entry = {.sums = reserved->sums,
                                            .staging = reserved->staging,
                                            .accumulators = reserved->accumulators,
                                            .keys = reserved->keys,
                                            .values = reserved->values};
    put_bytes(room, &entry, sizeof entry);
}

static void put_tombstone(struct entry_room *room, const struct record *record)
{
    const struct entry_tombstone entry = {.run = record->tombstone.run,
                                          .is_superseded =
                                              record->tombstone.kind == TOMBSTONE_SUPERSEDED};
    put_bytes(room, &entry, sizeof entry);
    put_name(room, record->tombstone.job);
}

/* Completes the entry that begins at `start`. */
static void entry_finish(struct entry_room *room, void *start, uint32_t kind, uint64_t part,
                         uint64_t round)
{
    struct entry *entry = start;
    const uint64_t bytes = (uint64_t)(room->at - (unsigned char *)start);
    room->full |= bytes > UINT32_MAX;
    if (room->full)
        return;
    entry->bytes = (uint32_t)bytes;
    entry->kind = kind;
    entry->part = part;
    entry->round = round;
}

void entry_write(struct entry_room *room, const struct record *record)
{
    unsigned char *start = room->at;
    switch (record->kind) {
    case RECORD_PART:
    case RECORD_GROWN:
        put_part(room, record->spec);
        put_bytes(room, &record->uid, sizeof record->uid);
        if (record->spec->has_elastic_spec)
            put_elastic_spec(room, &record->spec->elastic_spec);
        put_origin(room, record->spec);
        break;
    case RECORD_PUSH:
    case RECORD_BLOB:
        put_push(room, record);
        break;
    case RECORD_ELASTIC_JOB:
        put_elastic_job(room, &record->elastic);
        break;
    case RECORD_SUMS:
    case RECORD_RESIDUALS:
    case RECORD_SNAPSHOT:
        put_sums(room, record);
        break;
    case RECORD_RESERVATION:
        put_reservation(room, &record->reservation);
        break;
    case RECORD_TOMBSTONE:
        put_tombstone(room, record);
        break;
    case RECORD_RENAMED:
        put_room(room, sizeof(struct entry));
        put_name(room, record->new_name);
        break;
    case RECORD_GONE:
    case RECORD_CLOSING:
    case RECORD_ENDED:
    case RECORD_RESUMED:
    case RECORD_DAMAGED:
        put_room(room, sizeof(struct entry));
        break;
    }
    entry_finish(room, start, (uint32_t)record->kind, record->part, record->round);
}

void entry_copy(struct entry_room *room, const struct entry *entry, uint64_t round,
                bool without_body)
{
    unsigned char *start = room->at;
    if (without_body && entry->kind == RECORD_PUSH && entry->bytes >= sizeof(struct entry_push)) {
        struct entry_push push = *(const struct entry_push *)(const void *)entry;
        push.n_terms = 0;
        push.offset = IN_ENTRY;
        put_bytes(room, &push, sizeof push);
    } else if (without_body && entry->kind == RECORD_SUMS) {
        put_sums(room, &(struct record){.kind = RECORD_SUMS});
    } else {
        put_bytes(room, entry, entry->bytes);
    }
    const uint32_t kind = entry->kind == RECORD_SNAPSHOT ? RECORD_SUMS
                          : entry->kind == RECORD_GROWN  ? RECORD_PART
                                                         : entry->kind;
    entry_finish(room, start, kind, entry->part, round);
}

/* -- Reading -- */

/* The part of an entry that is not read yet. */
struct entry_rest {
    const unsigned char *at;
    uint64_t bytes;
};

/* Returns NULL if the entry is too short. */
static const void *get_bytes(struct entry_rest *rest, uint64_t bytes)
{
    const unsigned char *at = rest->at;
    if (bytes > rest->bytes || whole_words(bytes) > rest->bytes)
        return NULL;
    rest->at += whole_words(bytes);
    rest->bytes -= whole_words(bytes);
    return at;
}

/* Returns `n` elements, or NULL. */
static const void *get_array(struct entry_rest *rest, uint64_t n, size_t size)
{
    return n > rest->bytes / size ? NULL : get_bytes(rest, n * size);
}

static const char *get_name(struct entry_rest *rest)
{
    const void *end = rest->bytes == 0 ? NULL : memchr(rest->at, '\0', rest->bytes);
    return end == NULL ? NULL
                       : get_bytes(rest, (uint64_t)((const unsigned char *)end - rest->at) + 1);
}

bool entry_fits(const struct entry *entry, const unsigned char *end)
{
    uint64_t left = (uint64_t)(end - (const unsigned char *)entry);
    return left >= sizeof *entry && entry->bytes >= sizeof *entry && entry->bytes <= left &&
           entry->bytes % 8 == 0;
}

const char *entry_job(const struct entry *entry)
{
    struct entry_rest rest = {.at = (const unsigned char *)entry, .bytes = entry->bytes};
    const size_t name_at =
        entry->kind == RECORD_RENAMED ? sizeof *entry : sizeof(struct entry_part);
    return get_bytes(&rest, name_at) == NULL ? NULL : get_name(&rest);
}

bool entry_parts_have_one_name(const struct entry *a, const struct entry *b)
{
    struct entry_rest rests[] = {{(const unsigned char *)a, a->bytes},
                                 {(const unsigned char *)b, b->bytes}};
    if (get_bytes(&rests[0], sizeof(struct entry_part)) == nullptr ||
        get_bytes(&rests[1], sizeof(struct entry_part)) == nullptr)
        return false;
    for (unsigned i = 0; i < 2; i++) { /* the job, and the part */
        const char *first = get_name(&rests[0]), *second = get_name(&rests[1]);
        if (first == nullptr || second == nullptr || strcmp(first, second) != 0)
            return false;
    }
    return true;
}

uint64_t entry_tensor_bytes(const struct entry *entry)
{
    const struct entry_push *push = (const void *)entry;
    const struct entry_sums *sums = (const void *)entry;
    if (record_kind_has_body(entry->kind) && entry->bytes >= sizeof *push)
        return push->n_terms > 0 ? push->body_bytes : 0;
    const bool has_sums = entry->kind == RECORD_SUMS || entry->kind == RECORD_RESIDUALS ||
                          entry->kind == RECORD_SNAPSHOT;
    return has_sums && entry->bytes >= sizeof *sums ? sums->bytes : 0;
}

bool entry_is_checkpoint_part(const struct entry *entry)
{
    const struct entry_part *part = (const void *)entry;
    return entry->bytes >= sizeof *part && (part->flags & PART_HAS_ELASTIC_SPEC) != 0;
}

bool entry_part_holds_weights(const struct entry *entry)
{
    const struct entry_part *part = (const void *)entry;
    return entry->bytes >= sizeof *part && (part->flags & PART_HOLDS_WEIGHTS) != 0;
}

void entry_part_sizes(const struct entry *entry, uint32_t *retain_rounds, uint32_t *world_size)
{
    const struct entry_part *part = (const void *)entry;
    bool complete = entry->bytes >= sizeof *part;
    *retain_rounds = complete ? part->retain_rounds : 0;
    *world_size = complete ? part->world_size : 0;
}

uint32_t entry_final_worker(const struct entry *entry)
{
    const struct entry_push *push = (const void *)entry;
    const bool is_final =
        entry->kind == RECORD_PUSH && entry->bytes >= sizeof *push && push->flags & PUSH_FINAL;
    return is_final ? push->worker : NOT_FINAL;
}

uint32_t entry_final_client(const struct entry *entry)
{
    return ((const struct entry_push *)(const void *)entry)->client;
}

bool entry_has_sums(const struct entry *entry)
{
    const struct entry_sums *sums = (const void *)entry;
    return entry->kind == RECORD_SUMS && entry->bytes >= sizeof *sums && sums->n_nodes > 0;
}

static bool get_elastic_spec(struct entry_rest *rest, struct elastic_spec *spec)
{
    const struct entry_elastic_spec *from = get_bytes(rest, sizeof *from);
    const char *settings = from == NULL ? NULL : get_name(rest);
    if (settings != NULL)
        *spec = (struct elastic_spec){from->microbatches, settings, from->gradients_hash,
                                      from->reduction, from->rounding};
    return settings != NULL;
}

bool entry_elastic_job(const struct entry *entry, struct elastic_change *change)
{
    struct entry_rest rest = {.at = (const unsigned char *)entry, .bytes = entry->bytes};
    const struct entry_elastic_job *from = get_bytes(&rest, sizeof *from);
    const uint64_t *blobs = from == NULL ? NULL : get_array(&rest, from->n_blobs, sizeof *blobs);
    const uint64_t *kept = blobs == NULL ? NULL : get_array(&rest, from->n_kept, sizeof *kept);
    if (kept == NULL)
        return false;
    *change = (struct elastic_change){.is_replica = from->is_replica != 0,
                                      .saved_step = from->saved_step,
                                      .lineage = from->lineage,
                                      .has_spec = from->has_spec != 0,
                                      .planned_steps = from->planned_steps,
                                      .has_finish = from->has_finish != 0,
                                      .finish_step = from->finish_step,
                                      .step = from->step,
                                      .hash = from->hash,
                                      .non_finite = from->non_finite,
                                      .blobs = blobs,
                                      .n_blobs = from->n_blobs,
                                      .kept = kept,
                                      .n_kept = from->n_kept};
    if (change->has_spec && !get_elastic_spec(&rest, &change->spec))
        return false;
    const uint64_t *disputed_until = get_bytes(&rest, sizeof *disputed_until);
    if (disputed_until == NULL)
        return true;
    change->disputed_until = *disputed_until;
    change->witness = get_name(&rest);
    return change->witness != NULL;
}

static const char too_short[] = "an entry is too short";
static const char no_scratch[] = "memory is exhausted";

static bool get_number(struct entry_rest *rest, uint64_t *number)
{
    const uint64_t *from = get_bytes(rest, sizeof *from);
    if (from != nullptr)
        *number = *from;
    return from != nullptr;
}

static const char *read_optimizer(struct entry_rest *rest, struct arena *scratch,
                                  const struct optimizer **to)
{
    const struct entry_optimizer *from = get_bytes(rest, sizeof *from);
    struct optimizer *optimizer = arena_alloc(scratch, sizeof *optimizer);
    if (from == nullptr || optimizer == nullptr)
        return from == nullptr ? too_short : no_scratch;
    *optimizer = (struct optimizer){.kind = (enum optimizer_kind)from->kind,
                                    .nesterov = from->nesterov != 0,
                                    .rowwise = from->rowwise != 0};
    memcpy(optimizer->numbers, from->numbers, sizeof optimizer->numbers);
    *to = optimizer;
    return nullptr;
}

static const char *read_init(struct entry_rest *rest, struct arena *scratch,
                             const struct uniform **to)
{
    const struct entry_init *from = get_bytes(rest, sizeof *from);
    struct uniform *init = arena_alloc(scratch, sizeof *init);
    if (from == nullptr || init == nullptr)
        return from == nullptr ? too_short : no_scratch;
    *init = (struct uniform){from->low, from->high, from->seed};
    *to = init;
    return nullptr;
}

static const char *read_node(struct entry_rest *rest, struct arena *scratch, struct node_spec *to)
{
    const struct entry_node *node = get_bytes(rest, sizeof *node);
    const uint64_t *shape = node == NULL ? NULL : get_array(rest, node->ndim, sizeof *shape);
    const char *name = shape == NULL ? NULL : get_name(rest);
    if (name == NULL)
        return too_short;
    *to = (struct node_spec){.name = name,
                             .dtype = node->dtype,
                             .shape = shape,
                             .ndim = node->ndim,
                             .requires_grad = node->requires_grad != 0,
                             .expected = node->flags & NODE_TABLE ? 0 : node->expected,
                             .rows = node->flags & NODE_TABLE ? node->expected : 0,
                             .auxiliary = (node->flags & NODE_AUXILIARY) != 0,
                             .is_loss = (node->flags & NODE_LOSS) != 0};
    const char *why =
        node->flags & NODE_HAS_OPTIMIZER ? read_optimizer(rest, scratch, &to->optimizer) : nullptr;
    if (why == nullptr && node->flags & NODE_HAS_INIT)
        why = read_init(rest, scratch, &to->init);
    if (why == nullptr && node->flags & NODE_HAS_CAPACITY && !get_number(rest, &to->capacity))
        why = too_short;
    return why;
}

static const char *read_part_spec(struct entry_rest *rest, struct arena *scratch,
                                  struct record *record)
{
    const struct entry_part *part = get_bytes(rest, sizeof *part);
    const char *job = part == NULL ? NULL : get_name(rest);
    const char *name = job == NULL ? NULL : get_name(rest);
    if (name == NULL || part->n_nodes > rest->bytes / sizeof(struct entry_node))
        return too_short;
    struct part_spec *spec = arena_alloc(scratch, sizeof *spec);
    struct node_spec *nodes = arena_alloc(scratch, part->n_nodes * sizeof *nodes);
    if (spec == NULL || nodes == NULL)
        return no_scratch;
    for (size_t i = 0; i < part->n_nodes; i++) {
        const char *why = read_node(rest, scratch, &nodes[i]);
        if (why != nullptr)
            return why;
    }
    *spec = (struct part_spec){.job = job,
                               .name = name,
                               .number = part->number,
                               .internal = part->internal != 0,
                               .round_bytes = part->round_bytes,
                               .nodes = nodes,
                               .n_nodes = part->n_nodes,
                               .rules = {.world_size = part->world_size,
                                         .quorum = part->quorum,
                                         .grace_ms = part->grace_ms,
                                         .reduction = (enum reduction)part->reduction,
                                         .accumulation = (enum accumulation)part->accumulation,
                                         .non_finite = (enum non_finite)part->non_finite,
                                         .retain_rounds = part->retain_rounds,
                                         .durability = DURABILITY_SERVER,
                                         .error_feedback = part->error_feedback != 0,
                                         .holds_weights = (part->flags & PART_HOLDS_WEIGHTS) != 0}};
    spec->rules.sums_by_default = (part->flags & PART_SUMS_BY_DEFAULT) != 0;
    record->spec = spec;
    if (part->flags & PART_IS_SHARE) {
        const struct entry_spread *spread = get_bytes(rest, sizeof *spread);
        if (spread == NULL)
            return too_short;
        spec->spread = (struct spread){spread->servers_hash, spread->servers, spread->model_nodes};
    }
    const char *why = part->flags & PART_HAS_OPTIMIZER
                          ? read_optimizer(rest, scratch, &spec->optimizer)
                          : nullptr;
    if (why != nullptr)
        return why;
    if (part->flags & PART_HAS_GOT_QUORUM && !get_number(rest, &spec->rules.first_quorum_round))
        return too_short;
    const uint64_t *uid = get_bytes(rest, sizeof *uid);
    if (uid == NULL)
        return too_short;
    record->uid = *uid;
    spec->is_elastic = spec->has_elastic_spec = (part->flags & PART_HAS_ELASTIC_SPEC) != 0;
    if (spec->has_elastic_spec && !get_elastic_spec(rest, &spec->elastic_spec))
        return too_short;
    const uint64_t *training = spec->is_elastic ? NULL : get_bytes(rest, sizeof *training);
    if (training != NULL) {
        spec->training = *training;
        spec->given_names = get_name(rest);
    }
    return NULL;
}

/* Where an entry has its tensors. */
struct entry_tensors {
    uint64_t offset; /* offset in the file `tensors`, or IN_ENTRY */
    uint64_t hash;   /* hash of the tensors, if they are in the file */
    uint64_t bytes;
};

/* Sets *stored if the tensors are in the file, else sets *data to a block with them. */
static const char *read_tensors(struct entry_rest *rest, struct arena *scratch,
                                struct entry_tensors t, const struct stored_body **stored,
                                unsigned char **data)
{
    if (t.offset != IN_ENTRY) {
        struct stored_body *body = arena_alloc(scratch, sizeof *body);
        if (body != NULL)
            *body = (struct stored_body){.offset = t.offset, .hash = t.hash};
        *stored = body;
        return body != NULL ? NULL : no_scratch;
    }
    const void *copy = get_bytes(rest, t.bytes);
    if (copy == NULL)
        return too_short;
    *data = pool_new_block(t.bytes);
    if (*data == NULL)
        return no_scratch;
    memcpy(*data, copy, t.bytes);
    return NULL;
}

static const char *read_push(struct entry_rest *rest, struct arena *scratch, struct record *record)
{
    const struct entry_push *push = get_bytes(rest, sizeof *push);
    const struct entry_term *from =
        push == NULL ? NULL : get_array(rest, push->n_terms, sizeof *from);
    if (from == NULL || push->n_terms > UINT32_MAX)
        return too_short;
    record->push.key = (struct idempotency_key){
        .sequence = push->sequence,
        .worker = push->worker,
        .ignored = push->ignored,
        .client = push->client,
        .digest = {.contributions = {push->contributions[0], push->contributions[1]},
                   .body_bytes = push->body_bytes,
                   .checksum = push->checksum,
                   .has_checksum = push->checksum_kind == CHECKSUM_OF_CLIENT,
                   .final = (push->flags & PUSH_FINAL) != 0,
                   .weight = push->weight}};
    record->push.lacks_weight = (push->flags & PUSH_LACKS_WEIGHT) != 0;
    record->push.is_awaited = (push->flags & PUSH_IS_AWAITED) != 0;
    record->push.n_terms = (uint32_t)push->n_terms;
    if (push->n_terms == 0)
        return NULL;
    struct term *terms = arena_alloc(scratch, push->n_terms * sizeof *terms);
    if (terms == NULL)
        return no_scratch;
    for (size_t i = 0; i < push->n_terms; i++)
        terms[i] = (struct term){.offset = from[i].offset,
                                 .node = from[i].node,
                                 .dtype = (enum dtype)(from[i].dtype_and_length & 0xff),
                                 .length = from[i].dtype_and_length >> 8};
    record->push.terms = terms;
    if (push->flags & PUSH_HAS_RATES &&
        (record->push.rates = get_array(rest, push->n_terms, sizeof(double))) == nullptr)
        return too_short;
    const struct entry_tensors tensors = {push->offset, push->hash, push->body_bytes};
    if (push->body_bytes > PUSH_INLINE_BYTES || push->offset != IN_ENTRY)
        return read_tensors(rest, scratch, tensors, &record->push.stored, &record->push.body);
    const void *body = get_bytes(rest, push->body_bytes);
    record->push.body = (unsigned char *)(uintptr_t)body; /* the core only reads a small body */
    return body == NULL ? too_short : NULL;
}

static const char *read_sums(struct entry_rest *rest, struct arena *scratch, struct record *record)
{
    const struct entry_sums *sums = get_bytes(rest, sizeof *sums);
    const struct entry_sum *from =
        sums == NULL ? NULL : get_array(rest, sums->n_nodes, sizeof *from);
    if (from == NULL)
        return too_short;
    record->sums.bytes = sums->bytes;
    record->sums.n_nodes = sums->n_nodes;
    if (sums->n_nodes == 0 && record->kind == RECORD_SUMS)
        return NULL;
    struct node_sum *nodes = arena_alloc(scratch, sums->n_nodes * sizeof *nodes);
    if (nodes == NULL)
        return no_scratch;
    for (size_t i = 0; i < sums->n_nodes; i++)
        nodes[i] = (struct node_sum){.contributions = from[i].contributions,
                                     .weight = from[i].weight,
                                     .out_of_range = from[i].out_of_range != 0};
    record->sums.nodes = nodes;
    const struct entry_tensors tensors = {sums->offset, sums->hash, sums->bytes};
    return read_tensors(rest, scratch, tensors, &record->sums.stored, &record->sums.data);
}

static const char *read_reservation(struct entry_rest *rest, struct record *record)
{
    const struct entry_reservation *entry = get_bytes(rest, sizeof *entry);
    if (entry == NULL)
        return too_short;
    record->reservation = (struct reservation){.sums = entry->sums,
                                               .staging = entry->staging,
                                               .accumulators = entry->accumulators,
                                               .keys = entry->keys,
                                               .values = entry->values};
    return NULL;
}

static const char *read_tombstone(struct entry_rest *rest, struct record *record)
{
    const struct entry_tombstone *entry = get_bytes(rest, sizeof *entry);
    record->tombstone.job = entry == NULL ? NULL : get_name(rest);
    if (record->tombstone.job == NULL)
        return too_short;
    record->tombstone.run = entry->run;
    record->tombstone.kind = entry->is_superseded ? TOMBSTONE_SUPERSEDED : TOMBSTONE_DELETED;
    return NULL;
}

const char *entry_read(const struct entry *entry, struct arena *scratch, struct record *record)
{
    struct entry_rest rest = {.at = (const unsigned char *)entry, .bytes = entry->bytes};
    memset(record, 0, sizeof *record); /* an initializer would clear only one member of the union */
    record->kind = (enum record_kind)entry->kind;
    record->part = entry->part;
    record->round = entry->round;
    switch (entry->kind) {
    case RECORD_PART:
    case RECORD_GROWN:
        record->kind = RECORD_PART;
        return read_part_spec(&rest, scratch, record);
    case RECORD_PUSH:
    case RECORD_BLOB:
        return read_push(&rest, scratch, record);
    case RECORD_ELASTIC_JOB:
        return entry_elastic_job(entry, &record->elastic) ? NULL : too_short;
    case RECORD_SUMS:
    case RECORD_RESIDUALS:
        return read_sums(&rest, scratch, record);
    case RECORD_SNAPSHOT:
        record->kind = RECORD_SUMS;
        return read_sums(&rest, scratch, record);
    case RECORD_RESERVATION:
        return read_reservation(&rest, record);
    case RECORD_TOMBSTONE:
        return read_tombstone(&rest, record);
    case RECORD_RENAMED:
        record->new_name = entry_job(entry);
        return record->new_name != NULL ? NULL : too_short;
    case RECORD_GONE:
    case RECORD_CLOSING:
    case RECORD_ENDED:
    case RECORD_RESUMED:
        return NULL;
    default:
        return "an entry has an unknown kind";
    }
}
