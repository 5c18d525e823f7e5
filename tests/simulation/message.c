#include "message.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "oracle.h"

static uint64_t elements_of(const struct message *m, size_t i)
{
    uint64_t n = 1;
    for (size_t d = 0; d < m->contributions[i].ndim; d++)
        n *= m->shapes[i][d];
    return n;
}

uint64_t message_bytes(const struct message *m, size_t i)
{
    return dtype_array_bytes((enum dtype)m->contributions[i].dtype, elements_of(m, i));
}

struct numbers message_numbers(const struct message *m, size_t i)
{
    enum dtype dtype = (enum dtype)m->contributions[i].dtype;
    if (dtype_has_scales(dtype))
        return (struct numbers){DTYPE_F32, oracle_scales(dtype, elements_of(m, i))};
    return (struct numbers){dtype, elements_of(m, i)};
}

uint64_t message_end(const struct message *m)
{
    size_t n = m->offer.n_contributions;
    return n == 0 ? 0 : m->offsets[n - 1] + message_bytes(m, n - 1);
}

uint64_t message_integer_bits(enum dtype dtype, int x)
{
    union {
        float f;
        uint32_t u;
    } f32 = {.f = (float)x};
    union {
        double f;
        uint64_t u;
    } f64 = {.f = x};
    static const uint16_t half[] = {0, 0x3c00, 0x4000, 0x4200}; /* 0, 1, 2, 3 */
    switch (dtype) {
    case DTYPE_F32:
        return f32.u;
    case DTYPE_F64:
        return f64.u;
    case DTYPE_BF16:
        return f32.u >> 16;
    case DTYPE_F16:
        return half[abs(x)] | (x < 0 ? 0x8000U : 0);
    case DTYPE_I32:
        return (uint32_t)x;
    default:
        return (uint64_t)(int64_t)x;
    }
}

/* Draws a dtype that the node accepts, mostly the node's own. */
static enum dtype dtype_for(enum dtype node, struct random *r)
{
    enum dtype from = (enum dtype)random_from(r, DTYPE_F32, DTYPE_I4_BLOCK);
    return random_one_in(r, 3) && dtype_widens(from, node) ? from : node;
}

static size_t add_tensor(struct message *m, uint64_t node, enum dtype dtype)
{
    size_t i = m->offer.n_contributions++;
    const struct node_spec *n = &m->job->nodes[node];
    memcpy(m->shapes[i], n->shape, n->ndim * sizeof *n->shape);
    m->contributions[i] = (struct contribution){
        .node = node, .dtype = (int)dtype, .shape = m->shapes[i], .ndim = n->ndim};
    return i;
}

/* The k-th pushes of all workers draw from one set of values. So sums can cancel, or lie between
 * two floats. */
static void fill(struct message *m, size_t i, unsigned k, uint64_t seed)
{
    const struct contribution *c = &m->contributions[i];
    struct numbers numbers = message_numbers(m, i);
    enum dtype from[PLAN_WORKERS];
    uint64_t bits[PLAN_WORKERS];
    for (unsigned w = 0; w < PLAN_WORKERS; w++)
        from[w] = numbers.dtype;
    for (uint64_t e = 0; e < numbers.n; e++) {
        uint64_t key[] = {seed, m->offer.round, c->node, e, k, i};
        struct random r = random_seeded(XXH3_64bits(key, sizeof key));
        uint64_t x = message_integer_bits(from[0], (int)((r.state >> 20) + m->offer.worker) % 4);
        if (c->node == AUDIT_NODE) {
            x = message_integer_bits(from[0], m->planned && e == m->audit_element);
        } else if (!m->job->small_integers) {
            values_fill(&r, m->job->values, sums_dtype((enum dtype)m->job->nodes[c->node].dtype),
                        from, bits, m->job->spec.rules.world_size);
            x = bits[m->offer.worker % m->job->spec.rules.world_size];
        }
        bits_store(from[0], m->body + m->offsets[i], e, x);
    }
    uint64_t key[] = {seed, m->offer.round, c->node, k, i};
    struct random r = random_seeded(XXH3_64bits(key, sizeof key));
    for (uint64_t at = numbers.n * dtype_size(from[0]); at < message_bytes(m, i); at++)
        m->body[m->offsets[i] + at] = (unsigned char)random_bits(&r); /* a code */
}

static bool has_non_finite(const struct message *m, size_t i)
{
    struct numbers numbers = message_numbers(m, i);
    if (!dtype_is_float(numbers.dtype))
        return false;
    uint64_t infinity = format_infinity(format_of(numbers.dtype));
    for (uint64_t e = 0; e < numbers.n; e++)
        if ((bits_load(numbers.dtype, m->body + m->offsets[i], e) & infinity) == infinity)
            return true;
    return false;
}

/* Lays out the tensors and fills them. Notes whether the job would reject a value. */
static void finish(struct message *m, unsigned k, uint64_t seed)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < m->offer.n_contributions; i++) {
        m->offsets[i] = bytes;
        bytes += message_bytes(m, i);
    }
    m->body = malloc(bytes + 1);
    must(m->body != NULL);
    m->offer.body_bytes = bytes;
    for (size_t i = 0; i < m->offer.n_contributions; i++) {
        fill(m, i, k, seed);
        if (m->job->nodes[m->contributions[i].node].requires_grad)
            m->non_finite |= has_non_finite(m, i);
    }
    m->offer.has_checksum = m->job->checksums;
    if (m->job->checksums)
        m->offer.checksum = XXH3_64bits(m->body, bytes);
}

static struct message *new_message(const struct plan_job *job, uint64_t round, uint32_t worker,
                                   uint64_t sequence, bool final)
{
    struct message *m = calloc(1, sizeof *m);
    must(m != NULL);
    m->job = job;
    m->offer = (struct push_offer){.job = job->name,
                                   .has_round = true,
                                   .round = round,
                                   .worker = worker,
                                   .sequence = sequence,
                                   .weight = 1,
                                   .final = final,
                                   .contributions = m->contributions};
    return m;
}

struct message *message_planned(const struct plan_job *job, uint64_t round, uint32_t worker,
                                unsigned k, uint64_t seed, unsigned variant)
{
    uint64_t key[] = {seed, round, worker, k};
    struct random r = random_seeded(XXH3_64bits(key, sizeof key));
    struct message *m = new_message(job, round, worker, k + 1, k + 1 == job->pushes);
    m->planned = true;
    if (job->weighted)
        m->offer.weight += (uint32_t)random_below(&r, (uint64_t)1 << random_below(&r, 25));
    m->audit_element = worker * PLAN_PUSHES + k;
    add_tensor(m, AUDIT_NODE, (enum dtype)job->nodes[AUDIT_NODE].dtype);
    for (size_t n = AUDIT_NODE + 1; n < job->spec.n_nodes; n++) {
        const struct node_spec *node = &job->nodes[n];
        bool mine = node->expected > 0 ? k == n % job->pushes : !random_one_in(&r, 3);
        if (job->is_honest && !node->requires_grad)
            continue;
        for (; mine && m->offer.n_contributions < MESSAGE_TERMS; mine = random_one_in(&r, 5)) {
            add_tensor(m, n, dtype_for((enum dtype)node->dtype, &r));
            if (node->expected > 0 || job->is_honest)
                break;
        }
    }
    m->variant = variant;
    finish(m, k, seed + variant);
    return m;
}

struct message *message_final(const struct plan_job *job, uint64_t round, uint32_t worker,
                              uint64_t sequence)
{
    struct message *m = new_message(job, round, worker, sequence, true);
    finish(m, 0, 0);
    return m;
}

struct message *message_initial(const struct plan_job *job, uint64_t seed)
{
    struct message *m = new_message(job, 0, 0, 0, true);
    m->offer.is_initial = true;
    for (size_t n = 0; n < job->spec.n_nodes - seed % 2; n++) { /* the last may begin at zero */
        add_tensor(m, n, (enum dtype)job->nodes[n].dtype);
        m->contributions[n].ndim = 1;
        m->shapes[n][0] = job->elements[n];
    }
    finish(m, 0, seed);
    if (m->non_finite)
        memset(m->body, 0, m->offer.body_bytes);
    m->non_finite = m->offer.has_checksum = false;
    return m;
}

static enum dtype narrower(enum dtype node)
{
    return node == DTYPE_I32 || node == DTYPE_F32 ? DTYPE_F64 : DTYPE_I32;
}

/* Frozen nodes accept any shape, so a wrong shape would be no flaw. */
static void spoil(struct message *m, enum flaw flaw)
{
    size_t last = m->offer.n_contributions - 1;
    struct contribution *c = &m->contributions[last];
    if (flaw == FLAW_SHAPE)
        m->shapes[last][0] += 1;
    else if (flaw == FLAW_DTYPE)
        c->dtype = (int)narrower((enum dtype)m->job->nodes[c->node].dtype);
    else if (flaw == FLAW_WORKER)
        m->offer.worker = m->job->spec.rules.world_size;
    else if (flaw == FLAW_FUTURE)
        m->offer.round += 3;
    else if (flaw == FLAW_WEIGHT)
        m->offer.weight = 0;
}

struct message *message_flawed(const struct message *like, enum flaw flaw, uint64_t sequence)
{
    const struct plan_job *job = like->job;
    uint64_t node = job->spec.n_nodes - 1;
    struct message *m = new_message(job, like->offer.round, like->offer.worker, sequence, false);
    for (unsigned n = flaw == FLAW_TOO_MANY ? 3 : 1; n > 0; n--)
        add_tensor(m, node, (enum dtype)job->nodes[node].dtype);
    spoil(m, flaw);
    finish(m, (unsigned)(sequence % 7), sequence);
    if (flaw == FLAW_NODE)
        m->contributions[0].node = job->spec.n_nodes + sequence;
    if (flaw == FLAW_LENGTH) {
        m->offer.body_bytes += 1;
        m->length_wrong = true;
    }
    if (flaw == FLAW_CHECKSUM) {
        m->offer.has_checksum = true;
        m->offer.checksum = XXH3_64bits(m->body, m->offer.body_bytes) + 1;
        m->checksum_wrong = true;
    }
    bool audited = node == AUDIT_NODE && job->spec.rules.non_finite == NON_FINITE_PROPAGATE;
    struct numbers numbers = message_numbers(m, 0);
    if (flaw == FLAW_NON_FINITE && dtype_is_float(numbers.dtype) && numbers.n > 0 &&
        job->nodes[node].requires_grad && !audited) {
        bits_store(numbers.dtype, m->body, numbers.n - 1,
                   format_infinity(format_of(numbers.dtype)));
        m->offer.has_checksum = false;
        m->offer.checksum = 0;
        m->non_finite = true;
    }
    if (flaw == FLAW_CONFLICT)
        m->offer.sequence = like->offer.sequence;
    return m;
}

void message_free(struct message *message)
{
    free(message->body);
    free(message);
}
