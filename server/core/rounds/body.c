#include "core/rounds/body.h"

#include <string.h>
#include <xxhash.h>

#include "core/rounds/pushes.h"
#include "core/rounds/sources.h"
#include "core/rounds/weights.h"
#include "fold/packed.h"

enum {
    COPY_BYTES = 256 * 1024 /* fits the cache, where it is checked */
};

const unsigned char *body_staging(const struct intake *intake, uint64_t *bytes)
{
    *bytes = intake->push->body_bytes;
    return intake->push->body;
}

bool body_is_complete(const struct intake *intake)
{
    return intake->check.received == intake->push->body_bytes;
}

unsigned char *body_room(const struct intake *intake, uint64_t *room)
{
    const struct push *push = intake->push;
    uint64_t at = intake->check.received;
    *room = push->body_bytes - at;
    if (push->kind == PUSH_REPEAT) {
        at %= REPEATED_BYTES;
        *room = *room < REPEATED_BYTES - at ? *room : REPEATED_BYTES - at;
    }
    return *room == 0 ? NULL : push->body + at;
}

/* Checks the whole elements of one term that have arrived since the last check. If its dtype has
 * scales, only the scales are checked. */
static void scan_term(struct body_check *check, const struct push *push, const struct term *term,
                      uint64_t end)
{
    bool scales = dtype_has_scales(term->dtype);
    enum dtype dtype = scales ? DTYPE_F32 : term->dtype;
    uint64_t size = dtype_size(dtype);
    uint64_t from = check->scanned > term->offset ? check->scanned : term->offset;
    if (from > end)
        return;
    uint64_t n = (end - from) / size;
    int64_t bad = fold_find_non_finite(dtype, push->body + from, n);
    check->scanned = from + n * size;
    if (bad == FOLD_ALL_FINITE)
        return;
    check->non_finite = true;
    check->bad_node = term->node;
    check->bad_index = ((from - term->offset) / size + (uint64_t)bad) *
                       (scales ? dtype_scale_elements(term->dtype) : 1);
}

/* Returns false if the term has not arrived in full. */
static bool scan_packed_term(struct body_check *check, const struct term *term, uint64_t elements)
{
    const struct tensor tensor = term_tensor(term);
    if (check->received < term->offset + sizeof(uint32_t) * term->packed_words)
        return false;
    const int64_t bad = packed_find_non_finite(&tensor, elements);
    check->non_finite = bad != FOLD_ALL_FINITE;
    check->bad_node = term->node;
    check->bad_index = (uint64_t)bad;
    return true;
}

static void scan(struct body_check *check, const struct push *push)
{
    while (check->term < push->n_terms && !check->non_finite) {
        const struct term *term = &push->terms[check->term];
        const struct node *node = &push->part->tape.nodes[array_node(term->node)];
        uint64_t end = term->offset + (dtype_has_scales(term->dtype)
                                           ? dtype_scales_bytes(term->dtype, node->elements)
                                           : term_elements(term, node) * dtype_size(term->dtype));
        bool whole = check->received >= end;
        if (term->packed_words > 0)
            whole = scan_packed_term(check, term, node->elements);
        else
            scan_term(check, push, term, whole ? end : check->received);
        if (!whole)
            return;
        check->term++;
    }
}

/* Where the byte at this offset of the body is in the staging. */
static const unsigned char *staged_at(const struct push *push, uint64_t offset)
{
    return push->body + (push->kind == PUSH_REPEAT ? offset % REPEATED_BYTES : offset);
}

static void hash_whole_pieces(struct body_check *check, const struct push *push)
{
    const bool is_complete = check->received == push->body_bytes;
    const uint64_t end = check->received - (is_complete ? 0 : check->received % BODY_PIECE_BYTES);
    check->hash += body_hash(staged_at(push, check->hashed), check->hashed, end - check->hashed);
    check->hashed = end;
}

void body_received(struct intake *intake, uint64_t n)
{
    struct body_check *check = &intake->check;
    const struct push *push = intake->push;
    const unsigned char *arrived = staged_at(push, check->received);
    check->received += n;
    must(check->received <= push->body_bytes);
    if (push->digest.has_checksum)
        XXH3_64bits_update(check->xxh3, arrived, n);
    else
        hash_whole_pieces(check, push);
    if (check->reject_non_finite)
        scan(check, push);
}

uint64_t body_digest(const struct body_check *check, const struct push *push)
{
    if (check->xxh3 != NULL)
        return XXH3_64bits_digest(check->xxh3);
    if (push->body_place == BODY_LENT)
        return atomic_load(&push->in_place_hash);
    return check->hash + body_hash(staged_at(push, check->hashed), check->hashed,
                                   check->received - check->hashed);
}

static bool hash_next_lent_tensor(struct intake *intake)
{
    struct body_check *check = &intake->check;
    if (check->source == intake->push->n_terms)
        return false;
    sources_hash_lent(intake->push, (uint32_t)check->source);
    check->received += intake->push->sources->tensors[check->source].iov_len;
    check->source++;
    return check->source < intake->push->n_terms;
}

bool body_copy(struct intake *intake)
{
    if (intake->push->body_place == BODY_LENT)
        return hash_next_lent_tensor(intake);
    struct body_check *check = &intake->check;
    const struct push *push = intake->push;
    uint64_t room;
    unsigned char *to = body_room(intake, &room);
    if (to == NULL)
        return false;
    const struct iovec *from = &push->sources->tensors[check->source];
    uint64_t n = from->iov_len - check->copied;
    if (n > COPY_BYTES)
        n = COPY_BYTES;
    if (n > room)
        n = room;
    memcpy(to, (const unsigned char *)from->iov_base + check->copied, n);
    body_received(intake, n);
    check->copied += n;
    if (check->copied == from->iov_len) {
        check->source++;
        check->copied = 0;
    }
    return check->received < push->body_bytes;
}
