/* How a spec is read:
 *
 *   1. jansson parses the file. It knows the line of a syntax error.
 *   2. Each object is compared with a table of fields, which says where each value goes.
 *   3. jansson forgets positions. For an error in a field, the text is searched for the field once
 *      more, to print its line and column. */
#include "spec_file.h"

#include <errno.h>
#include <inttypes.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#include "base/command_line.h"

enum {
    DIMENSIONS_MAX = 64 /* the limit of the server */
};

/* -- Positions in the text -- */

/* The way to a value: a member of an object or an element of an array. NULL is the whole text. */
struct json_place {
    const struct json_place *parent;
    const char *key; /* NULL: an element of an array */
    size_t index;
};

/* Writes "nodes[3].dtype". */
static void place_path(const struct json_place *place, char *path, size_t room)
{
    path[0] = '\0';
    if (place == NULL)
        return;
    place_path(place->parent, path, room);
    size_t n = strlen(path);
    if (place->key == NULL)
        snprintf(path + n, room - n, "[%zu]", place->index);
    else
        snprintf(path + n, room - n, "%s%s", n > 0 ? "." : "", place->key);
}

static const char *skip_json_space(const char *at)
{
    return at + strspn(at, " \t\r\n");
}

/* at: the first quote. */
static const char *skip_json_string(const char *at)
{
    for (at++; *at != '"' && *at != '\0'; at++)
        at += *at == '\\' && at[1] != '\0';
    return *at == '"' ? at + 1 : at;
}

static const char *skip_json_value(const char *at)
{
    size_t depth = 0;
    do {
        at = skip_json_space(at);
        if (*at == '"') {
            at = skip_json_string(at);
            continue;
        }
        depth += *at == '{' || *at == '[';
        depth -= *at == '}' || *at == ']';
        size_t word = strcspn(at, " \t\r\n\"{}[],:");
        at += word > 0 || *at == '\0' ? word : 1;
    } while (depth > 0 && *at != '\0');
    return skip_json_space(at);
}

/* The key may be written with escapes: "n\u0061me". */
static bool is_json_key(const char *quoted, const char *end, const char *key)
{
    json_t *decoded = json_loadb(quoted, (size_t)(end - quoted), JSON_DECODE_ANY, NULL);
    bool same = decoded != NULL && strcmp(json_string_value(decoded), key) == 0;
    json_decref(decoded);
    return same;
}

/* Finds a place in valid JSON. Returns the key of a member or the start of an element. *value: the
 * start of its value. */
static const char *find_place(const struct json_place *place, const char *text, const char **value)
{
    if (place == NULL)
        return *value = skip_json_space(text);
    const char *at;
    find_place(place->parent, text, &at);
    for (size_t i = 0; *at != '\0'; i++) {
        at = skip_json_space(at + 1); /* after the opening bracket or a comma */
        *value = at;
        if (place->key != NULL) {
            const char *end = skip_json_string(at);
            *value = skip_json_space(skip_json_space(end) + 1); /* after the colon */
            if (is_json_key(at, end, place->key))
                return at;
        } else if (i == place->index) {
            return at;
        }
        at = skip_json_value(*value);
    }
    return at;
}

/* -- Fields -- */

enum field_kind {
    FIELD_TEXT,
    FIELD_NUMBER,
    FIELD_WORD, /* the number of the word, from 1, as the enums of the library count */
    FIELD_TRUTH,
    FIELD_SHAPE,
    FIELD_NODES
};

/* The values of a job or of a node. */
struct spec_values {
    const char *name; /* borrowed from the JSON */
    uint64_t world_size, quorum, grace_ms, retain_rounds;
    uint64_t reduction, accumulation, non_finite, durability, carry;
    uint64_t dtype, expected, requires_grad;
    uint64_t shape[DIMENSIONS_MAX];
    size_t ndim;
};

struct spec_field {
    const char *name;
    enum field_kind kind;
    bool required;
    size_t offset;            /* in struct spec_values */
    uint64_t max;             /* of numbers */
    const char *const *words; /* of words */
};

#define AT(member) offsetof(struct spec_values, member)

static const char *const reductions[] = {"sum", "mean", NULL};
static const char *const accumulations[] = {"exact", "in_order", NULL};
static const char *const non_finites[] = {"reject", "propagate", NULL};
static const char *const durabilities[] = {"server", "memory", NULL};
static const char *const dtypes[] = {"f32", "f64",      "f16",      "bf16", "i32",
                                     "i64", "i8_block", "i4_block", NULL};

static const struct spec_field job_fields[] = {
    {"name", FIELD_TEXT, false, AT(name), 0, NULL},
    {"world_size", FIELD_NUMBER, true, AT(world_size), UINT32_MAX, NULL},
    {"quorum", FIELD_NUMBER, false, AT(quorum), UINT32_MAX, NULL},
    {"grace_ms", FIELD_NUMBER, false, AT(grace_ms), INT64_MAX, NULL},
    {"reduction", FIELD_WORD, false, AT(reduction), 0, reductions},
    {"accumulation", FIELD_WORD, false, AT(accumulation), 0, accumulations},
    {"non_finite", FIELD_WORD, false, AT(non_finite), 0, non_finites},
    {"retain_rounds", FIELD_NUMBER, false, AT(retain_rounds), UINT32_MAX, NULL},
    {"durability", FIELD_WORD, false, AT(durability), 0, durabilities},
    {"carry", FIELD_TRUTH, false, AT(carry), 0, NULL},
    {"nodes", FIELD_NODES, true, 0, 0, NULL},
    {NULL, FIELD_TEXT, false, 0, 0, NULL},
};

static const struct spec_field node_fields[] = {
    {"name", FIELD_TEXT, false, AT(name), 0, NULL},
    {"dtype", FIELD_WORD, true, AT(dtype), 0, dtypes},
    {"shape", FIELD_SHAPE, true, AT(shape), INT64_MAX, NULL},
    {"requires_grad", FIELD_TRUTH, false, AT(requires_grad), 0, NULL},
    {"expected", FIELD_NUMBER, false, AT(expected), UINT32_MAX, NULL},
    {NULL, FIELD_TEXT, false, 0, 0, NULL},
};

/* -- Reading -- */

struct spec_text {
    const char *path;
    const char *text;
};

/* Prints an error with its position. Returns false. */
static bool spec_wrong(const struct spec_text *text, const struct json_place *place,
                       const char *format, ...) __attribute__((format(printf, 3, 4)));

static bool spec_wrong(const struct spec_text *text, const struct json_place *place,
                       const char *format, ...)
{
    char path[512];
    char why[256];
    const char *value;
    int line = 1;
    int column = 1;
    va_list args;
    va_start(args, format);
    vsnprintf(why, sizeof why, format, args);
    va_end(args);
    place_path(place, path, sizeof path);
    const char *end = find_place(place, text->text, &value);
    for (const char *at = text->text; at < end; at++) {
        column += ((unsigned char)*at & 0xc0) != 0x80; /* counts characters, not bytes */
        if (*at == '\n') {
            line++;
            column = 1;
        }
    }
    print_failure(STATUS_FILE, "%s:%d:%d: %s%s%s", text->path, line, column, path,
                  path[0] == '\0' ? "" : ": ", why);
    return false;
}

static bool read_number(const struct spec_text *text, const struct json_place *place,
                        const json_t *json, uint64_t max, uint64_t *number)
{
    *number = (uint64_t)json_integer_value(json);
    return (json_is_integer(json) && json_integer_value(json) >= 0 && *number <= max) ||
           spec_wrong(text, place, "expected a whole number from 0 to %" PRIu64, max);
}

/* Writes '"sum" or "mean"'. */
static const char *list_words(const char *const *words, char out[static 160])
{
    size_t n = 0;
    for (size_t i = 0; words[i] != NULL; i++)
        n += (size_t)snprintf(out + n, 160 - n, "%s\"%s\"",
                              i == 0                 ? ""
                              : words[i + 1] == NULL ? " or "
                                                     : ", ",
                              words[i]);
    return out;
}

static bool read_field(const struct spec_text *text, const struct json_place *place,
                       const struct spec_field *field, const json_t *json,
                       struct spec_values *values)
{
    char words[160];
    char *out = (char *)values + field->offset;
    uint64_t number = 0;
    switch (field->kind) {
    case FIELD_TEXT:
        *(const char **)(void *)out = json_string_value(json);
        return json_is_string(json) || spec_wrong(text, place, "expected a string");
    case FIELD_NUMBER:
        return read_number(text, place, json, field->max, (uint64_t *)(void *)out);
    case FIELD_WORD:
        if (json_is_string(json))
            number = (uint64_t)(text_to_word(json_string_value(json), field->words) + 1);
        *(uint64_t *)(void *)out = number;
        return number > 0 ||
               spec_wrong(text, place, "expected %s", list_words(field->words, words));
    case FIELD_TRUTH:
        *(uint64_t *)(void *)out = json_is_true(json);
        return json_is_boolean(json) || spec_wrong(text, place, "expected true or false");
    case FIELD_SHAPE:
        values->ndim = json_array_size(json);
        if (!json_is_array(json) || values->ndim > DIMENSIONS_MAX)
            return spec_wrong(text, place, "expected a list of up to %d numbers, such as [128, 64]",
                              DIMENSIONS_MAX);
        for (size_t i = 0; i < values->ndim; i++) {
            const struct json_place element = {.parent = place, .index = i};
            if (!read_number(text, &element, json_array_get(json, i), field->max,
                             &values->shape[i]))
                return false;
        }
        return true;
    case FIELD_NODES:
        break;
    }
    return json_is_array(json) || spec_wrong(text, place, "expected a list of nodes");
}

static bool read_fields(const struct spec_text *text, const struct json_place *place,
                        const struct spec_field *fields, json_t *object, struct spec_values *values)
{
    const char *key;
    json_t *json;
    if (!json_is_object(object))
        return spec_wrong(text, place, "expected an object: {...}");
    json_object_foreach(object, key, json)
    {
        const struct json_place member = {.parent = place, .key = key};
        const struct spec_field *field = fields;
        while (field->name != NULL && strcmp(field->name, key) != 0)
            field++;
        if (field->name == NULL) {
            const char *names[16] = {NULL};
            char list[160];
            for (size_t i = 0; fields[i].name != NULL; i++)
                names[i] = fields[i].name;
            return spec_wrong(text, &member, "unknown field; expected %s", list_words(names, list));
        }
        if (!read_field(text, &member, field, json, values))
            return false;
    }
    for (; fields->name != NULL; fields++) {
        if (fields->required && json_object_get(object, fields->name) == NULL)
            return spec_wrong(text, place, "the field \"%s\" is missing", fields->name);
    }
    return true;
}

static bool read_nodes(const struct spec_text *text, const json_t *nodes, gf_spec *spec)
{
    const struct json_place list = {.key = "nodes"};
    for (size_t i = 0; i < json_array_size(nodes); i++) {
        const struct json_place place = {.parent = &list, .index = i};
        struct spec_values node = {.requires_grad = 1};
        if (!read_fields(text, &place, node_fields, json_array_get(nodes, i), &node))
            return false;
        uint64_t id =
            gf_spec_add_node(spec, node.name, (gf_dtype)node.dtype, node.shape, node.ndim);
        if (!node.requires_grad)
            gf_spec_freeze_node(spec, id);
        gf_spec_expect(spec, id, (uint32_t)node.expected);
    }
    return true;
}

static enum exit_status read_spec(const struct spec_text *text, json_t *root, const char *name,
                                  struct spec_file *file)
{
    struct spec_values job = {.retain_rounds = 2};
    const json_t *nodes = json_object_get(root, "nodes");
    if (!read_fields(text, NULL, job_fields, root, &job))
        return STATUS_FILE;
    if (name == NULL)
        name = job.name;
    if (name == NULL) {
        spec_wrong(text, NULL, "the field \"name\" is missing; add it or use --name");
        return STATUS_FILE;
    }
    if (strlen(name) >= sizeof file->name)
        return print_failure(name == job.name ? STATUS_FILE : STATUS_USAGE,
                             "cannot create job '%.20s...': a name has at most 255 characters",
                             name);
    *file = (struct spec_file){.spec = gf_spec_new(name, (uint32_t)job.world_size),
                               .world_size = (uint32_t)job.world_size,
                               .nodes = json_array_size(nodes)};
    if (file->spec == NULL)
        return print_no_memory();
    memcpy(file->name, name, strlen(name));
    gf_spec_set_quorum(file->spec, (uint32_t)job.quorum, job.grace_ms);
    gf_spec_set_reduction(file->spec, (gf_reduction)job.reduction);
    gf_spec_set_accumulation(file->spec, (gf_accumulation)job.accumulation);
    gf_spec_set_non_finite(file->spec, (gf_non_finite)job.non_finite);
    gf_spec_set_durability(file->spec, (gf_durability)job.durability);
    gf_spec_set_carry(file->spec, job.carry != 0);
    gf_spec_set_retain_rounds(file->spec, (uint32_t)job.retain_rounds);
    return read_nodes(text, nodes, file->spec) ? STATUS_DONE : STATUS_FILE;
}

/* Reads a file up to its end, or up to its first NUL byte, which *n counts too. On STATUS_DONE the
 * caller frees *text; else an error was printed. */
static enum exit_status read_text(const char *path, char **text, size_t *n)
{
    FILE *in = strcmp(path, "-") == 0 ? stdin : fopen(path, "r");
    size_t room = 0;
    *text = NULL;
    ssize_t length = in == NULL ? -1 : getdelim(text, &room, '\0', in);
    const bool failed = in == NULL || (length < 0 && !feof(in));
    const int why = errno;
    *n = length < 0 ? 0 : (size_t)length;
    if (in != NULL && in != stdin)
        fclose(in);
    if (!failed)
        return STATUS_DONE;
    free(*text);
    return print_failure(STATUS_FILE, "cannot read '%s': %s", path, strerror(why));
}

enum exit_status spec_file_read(const char *path, const char *name, struct spec_file *file)
{
    char *bytes;
    size_t n;
    json_error_t error;
    json_t *root = NULL;
    enum exit_status status = read_text(path, &bytes, &n);
    if (status != STATUS_DONE)
        return status;
    const struct spec_text text = {.path = strcmp(path, "-") == 0 ? "standard input" : path,
                                   .text = bytes};
    if (n > 0 && bytes[n - 1] == '\0') /* jansson accepts a NUL byte as a space */
        status =
            print_failure(STATUS_FILE, "%s: not valid JSON: the file has a NUL byte", text.path);
    else if ((root = json_loadb(bytes, n, JSON_REJECT_DUPLICATES, &error)) == NULL)
        status = print_failure(STATUS_FILE, "%s:%d:%d: not valid JSON: %s", text.path, error.line,
                               error.column, error.text);
    else
        status = read_spec(&text, root, name, file);
    json_decref(root);
    free(bytes);
    return status;
}

/* -- Writing -- */

static json_t *node_json(const gf_node *node)
{
    json_t *json = json_object();
    json_t *shape = json_array();
    for (size_t i = 0; i < node->ndim; i++)
        json_array_append_new(shape, json_integer((json_int_t)node->shape[i]));
    if (node->name[0] != '\0')
        json_object_set_new(json, "name", json_string(node->name));
    json_object_set_new(json, "dtype", json_string(gf_dtype_name(node->dtype)));
    json_object_set_new(json, "shape", shape);
    if (!node->requires_grad)
        json_object_set_new(json, "requires_grad", json_false());
    if (node->expected > 0)
        json_object_set_new(json, "expected", json_integer(node->expected));
    return json;
}

/* A newer server may have values that have no word here. */
static const char *word_of(const char *const words[], int value)
{
    for (int i = 0; words[i] != NULL; i++)
        if (i == value - 1)
            return words[i];
    return "unknown";
}

json_t *spec_file_json(const gf_job *job)
{
    json_t *nodes = json_array();
    gf_node node;
    for (uint64_t id = 0; gf_job_node(job, id, &node); id++)
        json_array_append_new(nodes, node_json(&node));
    return json_pack("{s:s, s:I, s:I, s:I, s:s, s:s, s:s, s:I, s:s, s:b, s:o}", "name",
                     gf_job_name(job), "world_size", (json_int_t)gf_job_world_size(job), "quorum",
                     (json_int_t)gf_job_quorum(job), "grace_ms", (json_int_t)gf_job_grace_ms(job),
                     "reduction", word_of(reductions, (int)gf_job_reduction(job)), "accumulation",
                     word_of(accumulations, (int)gf_job_accumulation(job)), "non_finite",
                     word_of(non_finites, (int)gf_job_non_finite(job)), "retain_rounds",
                     (json_int_t)gf_job_retain_rounds(job), "durability",
                     word_of(durabilities, (int)gf_job_durability(job)), "carry",
                     (int)gf_job_carry(job), "nodes", nodes);
}
