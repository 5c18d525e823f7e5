#include "loop/packed_state.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "base/body_hash.h"
#include "base/checked.h"
#include "base/dtype.h"
#include "link/report.h"

enum {
    WORD = sizeof(uint64_t),
    ARRAY_BYTES_MIN = 7 * WORD,
    TYPESTR_MAX = 15,
    DIMENSIONS_MAX = 64
};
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
    if (array->name == NULL || !(has_dtype || has_typestr) || array->ndim > DIMENSIONS_MAX ||
        (array->shape == NULL && array->ndim > 0))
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

static gf_code pack_state(struct packer *packer, const gf_state *state, gf_error *error)
{
    pack_number(packer, state->n_arrays);
    pack_text(packer, state->tree_definition);
    for (size_t i = 0; i < state->n_arrays; i++) {
        const gf_array *array = &state->arrays[i];
        uint64_t bytes;
        if (!array_bytes(array, &bytes) || (array->data == NULL && bytes > 0) ||
            packer->at > STATE_BYTES_MAX)
            return report(error, GF_INVALID_ARGUMENT,
                          "cannot use array %zu of the state: it needs a name, a type, a shape and "
                          "data",
                          i);
        pack_text(packer, array->name);
        pack_number(packer, array->dtype);
        pack_text(packer, array->dtype == 0 ? array->typestr : NULL);
        pack_number(packer, array->dtype == 0 ? array->item_bytes : 0);
        pack_number(packer, array->ndim);
        pack_bytes(packer, array->shape, array->ndim * WORD);
        pack_bytes(packer, array->data, bytes);
    }
    return GF_OK;
}

gf_code state_check(const gf_state *state, gf_error *error)
{
    return pack_state(&(struct packer){0}, state, error);
}

static gf_code grow_data(struct packed_state *packed, uint64_t room, gf_error *error)
{
    if (room <= packed->room)
        return GF_OK;
    uint8_t *data = realloc(packed->data, room);
    if (data == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a state of %" PRIu64 " bytes",
                      room);
    packed->data = data;
    packed->room = room;
    return GF_OK;
}

gf_code packed_state_copy(struct packed_state *packed, const gf_state *state, gf_error *error)
{
    struct packer counter = {0};
    gf_code code = pack_state(&counter, state, error);
    if (code == GF_OK)
        code = grow_data(packed, counter.at, error);
    if (code == GF_OK)
        code = pack_state(&(struct packer){.to = packed->data}, state, error);
    if (code != GF_OK)
        return code;
    packed->bytes = counter.at;
    return packed_state_parse(packed, error);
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

static void parse_array(struct parser *parser, gf_array *array)
{
    uint64_t bytes = 0;
    array->name = parse_text(parser);
    array->dtype = (gf_dtype)parse_number(parser, GF_I64);
    array->typestr = parse_text(parser);
    array->item_bytes = parse_number(parser, UINT32_MAX);
    array->ndim = parse_number(parser, DIMENSIONS_MAX);
    array->shape = parse_bytes(parser, array->ndim * WORD);
    parser->is_wrong = parser->is_wrong || !array_bytes(array, &bytes);
    array->data = parse_bytes(parser, bytes);
}

/* Points `state` into `data`. */
static gf_code parse_state(struct packed_state *packed, gf_error *error)
{
    struct parser parser = {.at = packed->data, .left = packed->bytes};
    const size_t n = parse_number(&parser, packed->bytes / ARRAY_BYTES_MIN);
    gf_array *arrays = calloc(n + 1, sizeof *arrays);
    free((void *)(uintptr_t)packed->state.arrays);
    packed->state = (gf_state){.arrays = arrays, .tree_definition = parse_text(&parser)};
    if (arrays == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu arrays", n);
    for (size_t i = 0; i < n; i++)
        parse_array(&parser, &arrays[i]);
    if (parser.is_wrong || parser.left > 0)
        return report(error, GF_MALFORMED, "cannot read the checkpoint: it has an unknown format");
    packed->state.n_arrays = n;
    return GF_OK;
}

gf_code packed_state_parse(struct packed_state *packed, gf_error *error)
{
    packed->hash = xxh3(packed->data, packed->bytes, 0);
    return parse_state(packed, error);
}

gf_code packed_state_reserve(struct packed_state *packed, uint64_t room, gf_error *error)
{
    const gf_code code = grow_data(packed, room, error);
    if (code != GF_OK || packed->bytes == 0)
        return code;
    memset(packed->data + packed->bytes, 0, room - packed->bytes);
    return parse_state(packed, error);
}

void packed_state_free(struct packed_state *packed)
{
    free(packed->data);
    free((void *)(uintptr_t)packed->state.arrays);
    *packed = (struct packed_state){0};
}
