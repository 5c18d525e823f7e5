#include "elastic/job/packed_state.h"

#include <inttypes.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "base/body_hash.h"
#include "base/checked.h"
#include "base/dtype.h"
#include "base/stored_format.h"
#include "fold/fold.h"
#include "link/report.h"

enum {
    WORD = sizeof(uint64_t),
    ARRAY_BYTES_MIN = 7 * WORD,
    TYPESTR_MAX = 15,
    DIMENSIONS_MAX = 64,
    BLOB_BYTES = 256 << 10, /* a state with too many blobs gets larger ones */
    SMALL_ARRAYS_IN_BLOB = 16,
    CHECK_SEED = 0x636b7074 /* any number that body_hash() does not use */
};
#define PACKED_FORMAT   UINT64_C(0x32206b6361706667) /* "gfpack 2" */
#define STATE_BYTES_MAX (UINT64_C(1) << 48)

static uint64_t padded(uint64_t bytes)
{
    return (bytes + WORD - 1) / WORD * WORD;
}

bool array_bytes(const gf_array *array, uint64_t *bytes)
{
    const bool has_dtype =
        dtype_valid((int)array->dtype) && !dtype_has_scales((enum dtype)array->dtype);
    const bool has_typestr =
        array->dtype == 0 && array->typestr != NULL && strlen(array->typestr) <= TYPESTR_MAX;
    const bool has_type = has_dtype || has_typestr;
    const bool has_shape =
        array->ndim <= DIMENSIONS_MAX && (array->shape != NULL || array->ndim == 0);
    if (array->name == NULL || !has_type || !has_shape)
        return false;
    *bytes = has_dtype ? dtype_size((enum dtype)array->dtype) : array->item_bytes;
    for (size_t d = 0; d < array->ndim; d++)
        if (!checked_mul(*bytes, array->shape[d], bytes))
            return false;
    return *bytes <= STATE_BYTES_MAX;
}

const gf_array *state_find(const gf_state *state, const char *name, size_t hint)
{
    for (size_t k = 0; k < state->n_arrays; k++) {
        const gf_array *array = &state->arrays[(hint + k) % state->n_arrays];
        if (strcmp(array->name, name) == 0)
            return array;
    }
    return NULL;
}

/* -- Packing ----------------------------------------------------------------------------------- */

struct packer {
    uint8_t *to; /* NULL: only count the bytes */
    uint64_t at;
};

static void pack_bytes(struct packer *packer, const void *from, uint64_t bytes)
{
    if (packer->to != NULL && bytes > 0) {
        memcpy(packer->to + packer->at, from, bytes);
        memset(packer->to + packer->at + bytes, 0, padded(bytes) - bytes);
    }
    packer->at += padded(bytes);
}

static void pack_number(struct packer *packer, uint64_t number)
{
    pack_bytes(packer, &number, sizeof number);
}

static void pack_text(struct packer *packer, const char *given)
{
    const char *text = given != NULL ? given : "";
    pack_number(packer, strlen(text) + 1);
    pack_bytes(packer, text, strlen(text) + 1);
}

static uint64_t checked_bytes(const gf_array *array)
{
    uint64_t bytes = 0;
    array_bytes(array, &bytes);
    return bytes;
}

uint64_t array_numbers(const gf_array *array, enum dtype *dtype)
{
    const bool has_two_floats =
        array->item_bytes == 2 * sizeof(float) || array->item_bytes == 2 * sizeof(double);
    const bool is_complex =
        array->dtype == 0 && strncmp(array->typestr, "<c", 2) == 0 && has_two_floats;
    if (array->dtype == 0 && !is_complex)
        return 0;
    *dtype = !is_complex                              ? (enum dtype)array->dtype
             : array->item_bytes == 2 * sizeof(float) ? DTYPE_F32
                                                      : DTYPE_F64;
    return checked_bytes(array) / dtype_size(*dtype);
}

/* The search for the first one is much faster than the loop. */
static uint64_t count_non_finite(const gf_array *array, const void *data)
{
    /* A new NaN counts as a sign of a faulty device. But in a single number it is mostly meant, as
     * in a list of losses, and would keep each checkpoint from the folder. */
    if (array->ndim == 0)
        return 0;
    enum dtype dtype = DTYPE_F32;
    const uint64_t elements = array_numbers(array, &dtype);
    const int64_t first =
        elements == 0 ? FOLD_ALL_FINITE : fold_find_non_finite(dtype, data, elements);
    uint64_t count = 0;
    for (uint64_t i = (uint64_t)first; first != FOLD_ALL_FINITE && i < elements; i++)
        count += isfinite(dtype_value(dtype, data, i)) ? 0U : 1U;
    return count;
}

gf_code report_unreadable(const gf_array *array, gf_error *error)
{
    return report(error, GF_CLIENT_CANCELLED, "cannot copy '%.100s' of the state from its device",
                  array->name);
}

gf_code state_check(const gf_state *state, gf_error *error)
{
    uint64_t total = 0;
    if (state->arrays == NULL && state->n_arrays > 0)
        return report(error, GF_INVALID_ARGUMENT, "cannot use the state: its arrays are NULL");
    for (size_t i = 0; i < state->n_arrays; i++) {
        const gf_array *array = &state->arrays[i];
        uint64_t bytes = 0;
        const bool has_data = array->data != NULL || (array->read != NULL && array->ndim > 0);
        const bool is_valid = array_bytes(array, &bytes);
        total += bytes;
        if (is_valid && !has_data && bytes > 0)
            return report(error, GF_INVALID_ARGUMENT,
                          "cannot use array %zu of the state: the data of '%.100s' is NULL", i,
                          array->name);
        if (!is_valid || total > STATE_BYTES_MAX)
            return report(error, GF_INVALID_ARGUMENT,
                          "cannot use array %zu of the state: it needs a name, a type, a shape and "
                          "data",
                          i);
    }
    return GF_OK;
}

/* Where the parts of a packed state end, and how it is cut. */
struct packing {
    uint64_t blob_bytes;
    uint64_t index_end;
    uint64_t small_end;
    uint64_t end;
    uint64_t n_blobs;
    uint64_t padded_bytes; /* of the blobs of large arrays that end with padding */
};

static bool is_small(const struct packing *packing, uint64_t bytes)
{
    return bytes < packing->blob_bytes / SMALL_ARRAYS_IN_BLOB;
}

static void pack_index(struct packer *packer, const gf_state *state, const struct packing *packing)
{
    uint64_t small_at = packing->index_end, large_at = packing->small_end;
    pack_number(packer, PACKED_FORMAT);
    pack_number(packer, state->n_arrays);
    pack_text(packer, state->tree_definition);
    for (const gf_array *array = state->arrays; array < state->arrays + state->n_arrays; array++) {
        uint64_t *at = is_small(packing, checked_bytes(array)) ? &small_at : &large_at;
        pack_text(packer, array->name);
        pack_number(packer, array->dtype);
        pack_text(packer, array->dtype == 0 ? array->typestr : NULL);
        pack_number(packer, array->dtype == 0 ? array->item_bytes : 0);
        pack_number(packer, array->ndim);
        pack_bytes(packer, array->shape, array->ndim * WORD);
        pack_number(packer, *at);
        *at += padded(checked_bytes(array));
    }
}

static struct packing plan_packing(const gf_state *state, uint64_t blob_bytes)
{
    struct packing packing = {.blob_bytes = blob_bytes};
    struct packer counter = {0};
    uint64_t small = 0, large = 0;
    pack_index(&counter, state, &packing);
    for (size_t i = 0; i < state->n_arrays; i++) {
        const uint64_t bytes = checked_bytes(&state->arrays[i]);
        *(is_small(&packing, bytes) ? &small : &large) += padded(bytes);
        packing.n_blobs += is_small(&packing, bytes) ? 0 : howmany(padded(bytes), blob_bytes);
        if (!is_small(&packing, bytes) && bytes % WORD != 0)
            packing.padded_bytes += padded(bytes % blob_bytes);
    }
    packing.index_end = counter.at;
    packing.small_end = packing.index_end + small;
    packing.end = packing.small_end + large;
    packing.n_blobs += howmany(packing.index_end, blob_bytes) + howmany(small, blob_bytes);
    return packing;
}

struct blob_name blob_name_of(const void *data, uint64_t bytes)
{
    return (struct blob_name){body_hash(data, 0, bytes), xxh3(data, bytes, CHECK_SEED), bytes};
}

static void add_blob(struct packed_state *packed, const uint8_t *data, uint64_t bytes)
{
    packed->places[packed->n_blobs] = (struct blob_place){.data = data};
    packed->blobs[packed->n_blobs++] = blob_name_of(data, bytes);
}

static void name_blobs(struct packed_state *packed, uint64_t begin, uint64_t end,
                       uint64_t blob_bytes)
{
    for (uint64_t at = begin; at < end; at += blob_bytes)
        add_blob(packed, packed->data + at, MIN(end - at, blob_bytes));
}

/* Each blob is named while it is in the cache. index: of the array in its state */
static void pack_large_array(struct packed_state *packed, struct packer *packer,
                             const gf_array *array, size_t index, const uint8_t *data,
                             uint64_t blob_bytes, bool is_view)
{
    const uint64_t bytes = checked_bytes(array);
    for (uint64_t at = 0; at < bytes; at += blob_bytes) {
        const uint64_t begin = packer->at, size = MIN(bytes - at, blob_bytes);
        if (is_view && size % WORD == 0) {
            add_blob(packed, data + at, size);
            if (array_is_on_device(array))
                packed->places[packed->n_blobs - 1] = (struct blob_place){NULL, index, at};
        } else {
            pack_bytes(packer, data + at, size);
            name_blobs(packed, begin, packer->at, blob_bytes);
        }
    }
}

/* Packs either the small arrays or the large ones. A view counts its NaNs here, so that an array on
 * a device is read only once. */
static gf_code pack_arrays(struct packed_state *packed, struct packer *packer,
                           const gf_state *state, const struct packing *packing, bool are_small,
                           bool is_view, gf_error *error)
{
    for (size_t i = 0; i < state->n_arrays; i++) {
        const gf_array *array = &state->arrays[i];
        const uint64_t bytes = checked_bytes(array);
        const void *data;
        if (is_small(packing, bytes) != are_small)
            continue;
        if (!array_read(array, &data))
            return report_unreadable(array, error);
        if (is_view)
            packed->non_finite += count_non_finite(array, data);
        if (are_small)
            pack_bytes(packer, data, bytes);
        else
            pack_large_array(packed, packer, array, i, data, packing->blob_bytes, is_view);
    }
    return GF_OK;
}

static gf_code pack_state(struct packed_state *packed, const gf_state *state,
                          const struct packing *packing, bool is_view, gf_error *error)
{
    struct packer packer = {.to = packed->data};
    packed->n_blobs = 0;
    packed->non_finite = 0;
    pack_index(&packer, state, packing);
    name_blobs(packed, 0, packer.at, packing->blob_bytes);
    const gf_code code = pack_arrays(packed, &packer, state, packing, true, is_view, error);
    if (code != GF_OK)
        return code;
    name_blobs(packed, packing->index_end, packer.at, packing->blob_bytes);
    return pack_arrays(packed, &packer, state, packing, false, is_view, error);
}

gf_code packed_state_copy_blob(const struct packed_state *packed, size_t index, void *to,
                               gf_error *error)
{
    const struct blob_place *place = &packed->places[index];
    const void *from = place->data;
    if (from == NULL) {
        const gf_array *array = &packed->state.arrays[place->array];
        if (!array_read(array, &from))
            return report_unreadable(array, error);
    }
    memcpy(to, (const uint8_t *)from + place->offset, packed->blobs[index].bytes);
    return GF_OK;
}

gf_code packed_state_reserve(struct packed_state *packed, uint64_t bytes, size_t n_blobs,
                             gf_error *error)
{
    if (bytes > packed->room) {
        free(packed->data);
        packed->data = malloc(bytes);
        packed->room = packed->data != NULL ? bytes : 0;
    }
    free(packed->blobs);
    packed->blobs = calloc(n_blobs + 1, sizeof *packed->blobs);
    free(packed->places);
    packed->places = calloc(n_blobs + 1, sizeof *packed->places);
    packed->state.n_arrays = 0;
    const bool has_memory =
        packed->room >= bytes && packed->blobs != NULL && packed->places != NULL;
    packed->bytes = has_memory ? bytes : 0;
    packed->n_blobs = has_memory ? n_blobs : 0;
    return has_memory ? GF_OK
                      : report(error, GF_CLIENT_NO_MEMORY,
                               "no memory for a state of %" PRIu64 " bytes", bytes);
}

/* -- Parsing ----------------------------------------------------------------------------------- */

struct parser {
    uint8_t *at;
    uint64_t left;
    bool is_wrong;
};

static void *parse_bytes(struct parser *parser, uint64_t bytes)
{
    parser->is_wrong |= bytes > parser->left || padded(bytes) > parser->left;
    if (parser->is_wrong)
        return NULL;
    parser->at += padded(bytes);
    parser->left -= padded(bytes);
    return parser->at - padded(bytes);
}

static uint64_t parse_number(struct parser *parser, uint64_t most)
{
    const uint64_t *number = parse_bytes(parser, WORD);
    parser->is_wrong |= number == NULL || *number > most;
    return parser->is_wrong ? 0 : *number;
}

static const char *parse_text(struct parser *parser)
{
    const uint64_t bytes = parse_number(parser, parser->left);
    const char *text = parse_bytes(parser, bytes);
    parser->is_wrong |= text == NULL || bytes == 0 || text[bytes - 1] != '\0';
    return parser->is_wrong ? "" : text;
}

/* Returns the offset of the array's data in a state of so many bytes. */
static uint64_t parse_array(struct parser *parser, uint64_t state_bytes, gf_array *array)
{
    uint64_t bytes = 0;
    array->name = parse_text(parser);
    array->dtype = (gf_dtype)parse_number(parser, GF_I64);
    array->typestr = parse_text(parser);
    array->item_bytes = parse_number(parser, UINT32_MAX);
    array->ndim = parse_number(parser, DIMENSIONS_MAX);
    array->shape = parse_bytes(parser, array->ndim * WORD);
    parser->is_wrong = parser->is_wrong || !array_bytes(array, &bytes);
    const uint64_t offset = parse_number(parser, state_bytes);
    parser->is_wrong |= offset % WORD != 0 || bytes > state_bytes - offset;
    return offset;
}

struct parsed_index {
    gf_array *arrays;  /* the list of the packed state; they have no data yet */
    uint64_t *offsets; /* of the data of each array */
    uint64_t bytes;
};

/* The last byte of a state's first word is the digit of its format. */
static gf_code parse_format(struct parser *parser, gf_error *error)
{
    const unsigned digit_shift = 56;
    const uint64_t word = parse_number(parser, UINT64_MAX);
    const bool is_packed = (word ^ PACKED_FORMAT) << (64 - digit_shift) == 0;
    struct error reason;
    parser->is_wrong |= word != PACKED_FORMAT;
    if (!is_packed || word <= PACKED_FORMAT)
        return GF_OK;
    stored_format_check((word >> digit_shift) - '0', (PACKED_FORMAT >> digit_shift) - '0', &reason);
    return report(error, GF_INVALID_ARGUMENT, "cannot read the checkpoint: %s", reason.message);
}

/* Sets to->state from the index at the start of from->data. Free index->offsets after every code. */
static gf_code parse_index(struct packed_state *to, const struct packed_state *from,
                           uint64_t state_bytes, struct parsed_index *index, gf_error *error)
{
    struct parser parser = {.at = from->data, .left = from->bytes};
    to->state.n_arrays = 0;
    const gf_code code = parse_format(&parser, error);
    if (code != GF_OK)
        return code;
    const size_t n = parse_number(&parser, from->bytes / ARRAY_BYTES_MIN);
    index->arrays = calloc(n + 1, sizeof *index->arrays);
    index->offsets = calloc(n + 1, sizeof *index->offsets);
    free((void *)(uintptr_t)to->state.arrays);
    to->state = (gf_state){.arrays = index->arrays, .tree_definition = parse_text(&parser)};
    if (index->arrays == NULL || index->offsets == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu arrays", n);
    for (size_t i = 0; i < n; i++)
        index->offsets[i] = parse_array(&parser, state_bytes, &index->arrays[i]);
    if (parser.is_wrong)
        return report(error, GF_MALFORMED, "cannot read the checkpoint: it has an unknown format");
    to->state.n_arrays = n;
    index->bytes = from->bytes - parser.left;
    return GF_OK;
}

/* If the tree definition has later lines, they are not compared. The hash then leaves out the blobs
 * of the index too, whose offsets follow from the length of that text. */
static uint64_t hash_of_state(const gf_state *state, const struct blob_name *blobs, size_t n_blobs,
                              uint64_t index_bytes)
{
    const char *text = state->tree_definition;
    if (strchr(text, '\n') == NULL)
        return xxh3(blobs, n_blobs * sizeof *blobs, 0);
    size_t first = 0;
    for (uint64_t at = 0; first < n_blobs && at < index_bytes; first++)
        at += blobs[first].bytes;
    uint64_t hash =
        xxh3(blobs + first, (n_blobs - first) * sizeof *blobs, xxh3(text, strcspn(text, "\n"), 0));
    for (size_t i = 0; i < state->n_arrays; i++) {
        const gf_array *array = &state->arrays[i];
        hash = xxh3(array->name, strlen(array->name), hash + array->dtype);
        hash = xxh3(array->shape, array->ndim * WORD, hash);
    }
    return hash;
}

gf_code packed_state_parse(struct packed_state *packed, gf_error *error)
{
    struct parsed_index index = {0};
    const gf_code code = parse_index(packed, packed, packed->bytes, &index, error);
    if (code == GF_OK) {
        packed->hash = hash_of_state(&packed->state, packed->blobs, packed->n_blobs, index.bytes);
        packed->non_finite = 0;
        for (size_t i = 0; i < packed->state.n_arrays; i++) {
            index.arrays[i].data = packed->data + index.offsets[i];
            packed->non_finite += count_non_finite(&index.arrays[i], index.arrays[i].data);
        }
    }
    free(index.offsets);
    return code;
}

/* -- Subtrees ---------------------------------------------------------------------------------- */

/* A blob of the whole state. */
struct blob_span {
    uint64_t begin;      /* the blob's offset in the whole state */
    uint64_t part_begin; /* the bytes of the needed blobs before this one */
    bool is_needed;
};

/* The last of n spans that begins at or before the offset. */
static size_t span_at(const struct blob_span *spans, size_t n, uint64_t offset)
{
    size_t low = 0, high = n;
    while (high - low > 1) {
        const size_t middle = low + (high - low) / 2;
        if (spans[middle].begin <= offset)
            low = middle;
        else
            high = middle;
    }
    return low;
}

/* The needed blobs keep their order, so each array of the subtree stays in one piece. */
static gf_code reserve_needed(struct packed_state *part, const struct blob_name *all, size_t n_all,
                              struct blob_span *spans, const struct parsed_index *index,
                              const char *subtree, gf_error *error)
{
    const size_t n_arrays = part->state.n_arrays;
    uint64_t bytes = 0;
    for (size_t i = 0; i < n_arrays; i++) {
        const uint64_t begin = index->offsets[i], end = begin + checked_bytes(&index->arrays[i]);
        if (name_in_subtree(index->arrays[i].name, subtree) == NULL)
            continue;
        for (size_t k = span_at(spans, n_all, begin); k < n_all && spans[k].begin < end; k++)
            spans[k].is_needed = true;
    }
    for (size_t k = 0; k < n_all; k++) {
        spans[k].part_begin = bytes;
        bytes += spans[k].is_needed ? all[k].bytes : 0;
    }
    /* With a spare word, even a subtree of empty arrays has data that are not NULL. */
    const gf_code code = packed_state_reserve(part, bytes + WORD, n_all, error);
    if (code != GF_OK)
        return code;
    part->n_blobs = 0;
    for (size_t k = 0; k < n_all; k++) {
        if (!spans[k].is_needed)
            continue;
        part->places[part->n_blobs].data = part->data + spans[k].part_begin;
        part->blobs[part->n_blobs++] = all[k];
    }
    for (size_t i = 0; i < n_arrays; i++) {
        const struct blob_span *span = &spans[span_at(spans, n_all, index->offsets[i])];
        if (name_in_subtree(index->arrays[i].name, subtree) == NULL)
            continue;
        const uint64_t within = span->is_needed ? index->offsets[i] - span->begin : 0;
        index->arrays[i].data = part->data + span->part_begin + within;
    }
    part->state.n_arrays = n_arrays;
    return GF_OK;
}

gf_code packed_state_reserve_subtree(struct packed_state *part, const struct blob_name *all,
                                     size_t n_all, const struct packed_state *first,
                                     const char *subtree, gf_error *error)
{
    struct parsed_index index = {0};
    struct blob_span *spans = calloc(n_all + 1, sizeof *spans);
    if (spans == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for the list of a checkpoint");
    for (size_t k = 0; k < n_all; k++)
        spans[k + 1].begin = spans[k].begin + all[k].bytes;
    gf_code code = parse_index(part, first, spans[n_all].begin, &index, error);
    if (code == GF_OK) {
        part->hash = hash_of_state(&part->state, all, n_all, index.bytes);
        code = reserve_needed(part, all, n_all, spans, &index, subtree, error);
    }
    free(index.offsets);
    free(spans);
    return code;
}

/* -- Copies and views -------------------------------------------------------------------------- */

static gf_code borrow_arrays(struct packed_state *packed, const gf_state *state,
                             const struct packing *packing, gf_error *error)
{
    gf_array *arrays = calloc(state->n_arrays + 1, sizeof *arrays);
    if (arrays == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu arrays", state->n_arrays);
    for (size_t i = 0; i < state->n_arrays; i++)
        arrays[i] = state->arrays[i];
    free((void *)(uintptr_t)packed->state.arrays);
    packed->state = (gf_state){arrays, state->n_arrays,
                               state->tree_definition != NULL ? state->tree_definition : ""};
    packed->bytes = packing->end;
    packed->hash =
        hash_of_state(&packed->state, packed->blobs, packed->n_blobs, packing->index_end);
    return GF_OK;
}

static gf_code copy_or_view(struct packed_state *packed, const gf_state *state, bool is_view,
                            gf_error *error)
{
    gf_code code = state_check(state, error);
    if (code != GF_OK)
        return code;
    struct packing packing = plan_packing(state, BLOB_BYTES);
    while (packing.n_blobs > BLOBS_MAX)
        packing = plan_packing(state, 2 * packing.blob_bytes);
    const uint64_t bytes = is_view ? packing.small_end + packing.padded_bytes : packing.end;
    if ((code = packed_state_reserve(packed, bytes, packing.n_blobs, error)) != GF_OK)
        return code;
    if ((code = pack_state(packed, state, &packing, is_view, error)) != GF_OK)
        return code;
    return is_view ? borrow_arrays(packed, state, &packing, error)
                   : packed_state_parse(packed, error);
}

gf_code packed_state_copy(struct packed_state *packed, const gf_state *state, gf_error *error)
{
    return copy_or_view(packed, state, false, error);
}

gf_code packed_state_view(struct packed_state *packed, const gf_state *state, gf_error *error)
{
    return copy_or_view(packed, state, true, error);
}

void packed_state_free(struct packed_state *packed)
{
    free(packed->data);
    free(packed->blobs);
    free(packed->places);
    free((void *)(uintptr_t)packed->state.arrays);
    *packed = (struct packed_state){0};
}
