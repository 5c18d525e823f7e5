/* How a spec is read:
 *
 *   1. jansson parses the file. It knows the line of a syntax error.
 *   2. Each object is checked with a table of fields. Then its values are given to the library.
 *   3. jansson forgets positions. For an error in a field, the text is parsed once more up to the
 *      field, to print its line and column. */
#include "spec_file.h"

#include <errno.h>
#include <inttypes.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include "base/command_line.h"
#include "base/utf8.h"

#define JSON_SPACE " \t\r\n"

enum {
    DIMENSIONS_MAX = 64, /* the limit of the server */
    WORDS_BYTES = 256    /* room for the longest list of words: the fields of a job */
};

/* -- Positions in the text -- */

/* The way to a value: a member of an object or an element of an array. NULL is the whole text. */
struct json_place {
    const struct json_place *parent;
    const char *key; /* the name of a member; NULL: element `index` of an array */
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

/* Parses the value or the key at *at. Moves *at to the next comma, closing bracket or value. */
static json_t *take_json(const char **at)
{
    json_error_t end;
    json_t *json = json_loads(*at, JSON_DECODE_ANY | JSON_DISABLE_EOF_CHECK, &end);
    *at += end.position;
    *at += strspn(*at, JSON_SPACE ":");
    return json;
}

/* Finds a place in valid JSON. Returns the key of a member or the start of an element. *value: the
 * start of its value. */
static const char *find_place(const struct json_place *place, const char *text, const char **value)
{
    if (place == NULL)
        return *value = text + strspn(text, JSON_SPACE);
    find_place(place->parent, text, value);
    for (size_t i = 0; **value != '\0'; i++) {
        *value += 1 + strspn(*value + 1, JSON_SPACE); /* after the opening bracket or a comma */
        const char *start = *value;
        json_auto_t *key = place->key != NULL ? take_json(value) : NULL;
        if (json_is_string(key) ? strcmp(json_string_value(key), place->key) == 0
                                : i == place->index)
            return start;
        json_decref(take_json(value));
    }
    return *value;
}

/* -- Fields -- */

enum field_kind {
    FIELD_TEXT,
    FIELD_NUMBER,
    FIELD_WORD,
    FIELD_TRUTH,
    FIELD_SHAPE,
    FIELD_NODES
};

struct spec_field {
    const char *name;
    enum field_kind kind;
    bool required;
    uint64_t max;             /* the largest valid number */
    const char *const *words; /* the valid words, in the order of the library's enum */
};

static const char *const reductions[] = {"sum", "mean", NULL};
static const char *const accumulations[] = {"exact", "in_order", NULL};
static const char *const non_finites[] = {"reject", "propagate", NULL};
static const char *const durabilities[] = {"server", "memory", NULL};
static const char *const dtypes[] = {"f32", "f64",      "f16",      "bf16", "i32",
                                     "i64", "i8_block", "i4_block", NULL};

static const struct spec_field job_fields[] = {
    {"name", FIELD_TEXT, false, 0, NULL},
    {"world_size", FIELD_NUMBER, true, UINT32_MAX, NULL},
    {"quorum", FIELD_NUMBER, false, UINT32_MAX, NULL},
    {"grace_ms", FIELD_NUMBER, false, INT64_MAX, NULL},
    {"reduction", FIELD_WORD, false, 0, reductions},
    {"accumulation", FIELD_WORD, false, 0, accumulations},
    {"non_finite", FIELD_WORD, false, 0, non_finites},
    {"retain_rounds", FIELD_NUMBER, false, UINT32_MAX, NULL},
    {"durability", FIELD_WORD, false, 0, durabilities},
    {"error_feedback", FIELD_TRUTH, false, 0, NULL},
    {"round_bytes", FIELD_NUMBER, false, INT64_MAX, NULL},
    {"nodes", FIELD_NODES, true, 0, NULL},
    {NULL, FIELD_TEXT, false, 0, NULL},
};

static const struct spec_field node_fields[] = {
    {"name", FIELD_TEXT, false, 0, NULL},
    {"dtype", FIELD_WORD, true, 0, dtypes},
    {"shape", FIELD_SHAPE, true, INT64_MAX, NULL},
    {"requires_grad", FIELD_TRUTH, false, 0, NULL},
    {"expected", FIELD_NUMBER, false, UINT32_MAX, NULL},
    {NULL, FIELD_TEXT, false, 0, NULL},
};

/* -- Checking -- */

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
    utf8_clean(path); /* a file must not control the terminal */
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

static bool check_number(const struct spec_text *text, const struct json_place *place,
                         const json_t *json, uint64_t max)
{
    return (json_is_integer(json) && (uint64_t)json_integer_value(json) <= max) ||
           spec_wrong(text, place, "expected a whole number from 0 to %" PRIu64, max);
}

/* The value of the library's enum for a word. 0, which is the default: there is no such word. */
static int word_value(const json_t *json, const char *const *words)
{
    return json_is_string(json) ? text_to_word(json_string_value(json), words) + 1 : 0;
}

/* Writes '"sum" or "mean"'. */
static const char *list_words(const char *const *words, char out[static WORDS_BYTES])
{
    size_t n = 0;
    for (size_t i = 0; words[i] != NULL; i++)
        n += (size_t)snprintf(out + n, WORDS_BYTES - n, "%s\"%s\"",
                              i == 0                 ? ""
                              : words[i + 1] == NULL ? " or "
                                                     : ", ",
                              words[i]);
    return out;
}

static bool check_field(const struct spec_text *text, const struct json_place *place,
                        const struct spec_field *field, const json_t *json)
{
    char words[WORDS_BYTES];
    switch (field->kind) {
    case FIELD_TEXT:
        return json_is_string(json) || spec_wrong(text, place, "expected a string");
    case FIELD_NUMBER:
        return check_number(text, place, json, field->max);
    case FIELD_WORD:
        return word_value(json, field->words) > 0 ||
               spec_wrong(text, place, "expected %s", list_words(field->words, words));
    case FIELD_TRUTH:
        return json_is_boolean(json) || spec_wrong(text, place, "expected true or false");
    case FIELD_SHAPE:
        if (!json_is_array(json) || json_array_size(json) > DIMENSIONS_MAX)
            return spec_wrong(text, place, "expected a list of up to %d numbers, such as [128, 64]",
                              DIMENSIONS_MAX);
        for (size_t i = 0; i < json_array_size(json); i++)
            if (!check_number(text, &(struct json_place){.parent = place, .index = i},
                              json_array_get(json, i), field->max))
                return false;
        return true;
    case FIELD_NODES:
        break;
    }
    return json_is_array(json) || spec_wrong(text, place, "expected a list of nodes");
}

static bool check_fields(const struct spec_text *text, const struct json_place *place,
                         const struct spec_field *fields, json_t *object)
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
            char list[WORDS_BYTES];
            for (size_t i = 0; fields[i].name != NULL; i++)
                names[i] = fields[i].name;
            return spec_wrong(text, &member, "unknown field; expected %s", list_words(names, list));
        }
        if (!check_field(text, &member, field, json))
            return false;
    }
    for (; fields->name != NULL; fields++) {
        if (fields->required && json_object_get(object, fields->name) == NULL)
            return spec_wrong(text, place, "the field \"%s\" is missing", fields->name);
    }
    return true;
}

/* -- Reading -- */

static void add_spec_node(gf_spec *spec, const json_t *node)
{
    const json_t *dimensions = json_object_get(node, "shape");
    uint64_t shape[DIMENSIONS_MAX];
    for (size_t i = 0; i < json_array_size(dimensions); i++)
        shape[i] = (uint64_t)json_integer_value(json_array_get(dimensions, i));
    uint64_t id = gf_spec_add_node(spec, json_string_value(json_object_get(node, "name")),
                                   (gf_dtype)word_value(json_object_get(node, "dtype"), dtypes),
                                   shape, json_array_size(dimensions));
    if (json_is_false(json_object_get(node, "requires_grad")))
        gf_spec_freeze_node(spec, id);
    gf_spec_expect(spec, id, (uint32_t)member_integer(node, "expected"));
}

static void set_spec_rules(gf_spec *spec, const json_t *job)
{
#define WORD(key, words) word_value(json_object_get(job, key), words)
    gf_spec_set_quorum(spec, (uint32_t)member_integer(job, "quorum"),
                       (uint64_t)member_integer(job, "grace_ms"));
    gf_spec_set_reduction(spec, (gf_reduction)WORD("reduction", reductions));
    gf_spec_set_accumulation(spec, (gf_accumulation)WORD("accumulation", accumulations));
    gf_spec_set_non_finite(spec, (gf_non_finite)WORD("non_finite", non_finites));
    gf_spec_set_durability(spec, (gf_durability)WORD("durability", durabilities));
    gf_spec_set_error_feedback(spec, json_is_true(json_object_get(job, "error_feedback")));
    gf_spec_set_round_bytes(spec, (uint64_t)member_integer(job, "round_bytes"));
    if (json_object_get(job, "retain_rounds") != NULL)
        gf_spec_set_retain_rounds(spec, (uint32_t)member_integer(job, "retain_rounds"));
}

static enum exit_status read_spec(const struct spec_text *text, json_t *job, const char *given_name,
                                  struct spec_file *file)
{
    const json_t *nodes = json_object_get(job, "nodes");
    const char *name =
        given_name != NULL ? given_name : json_string_value(json_object_get(job, "name"));
    if (!check_fields(text, NULL, job_fields, job))
        return STATUS_FILE;
    if (name == NULL) {
        spec_wrong(text, NULL, "the field \"name\" is missing; add it or use --name");
        return STATUS_FILE;
    }
    const int name_bytes = snprintf(file->name, sizeof file->name, "%s", name);
    utf8_clean(file->name);
    if (name_bytes >= (int)sizeof file->name)
        return print_failure(given_name == NULL ? STATUS_FILE : STATUS_USAGE,
                             "cannot create job '%.20s...': a name has at most 255 characters",
                             file->name);
    file->world_size = (uint32_t)member_integer(job, "world_size");
    file->nodes = json_array_size(nodes);
    file->spec = gf_spec_new(name, file->world_size);
    if (file->spec == NULL)
        return print_no_memory();
    set_spec_rules(file->spec, job);
    for (size_t i = 0; i < file->nodes; i++) {
        const struct json_place list = {.key = "nodes"}, place = {.parent = &list, .index = i};
        if (!check_fields(text, &place, node_fields, json_array_get(nodes, i)))
            return STATUS_FILE;
        add_spec_node(file->spec, json_array_get(nodes, i));
    }
    return STATUS_DONE;
}

/* n: the bytes of the text. */
static enum exit_status parse_spec(const struct spec_text *text, size_t n, const char *name,
                                   struct spec_file *file)
{
    json_error_t error;
    if (n > 0 && text->text[n - 1] == '\0') /* jansson accepts a NUL byte as a space */
        return print_failure(STATUS_FILE, "%s: not valid JSON: the file has a NUL byte",
                             text->path);
    json_auto_t *job = json_loadb(text->text, n, JSON_REJECT_DUPLICATES, &error);
    if (job != NULL)
        return read_spec(text, job, name, file);
    utf8_clean(error.text); /* the reason quotes the file */
    return print_failure(STATUS_FILE, "%s:%d:%d: not valid JSON: %s", text->path, error.line,
                         error.column, error.text);
}

enum exit_status spec_file_read(const char *path, const char *name, struct spec_file *file)
{
    FILE *in = strcmp(path, "-") == 0 ? stdin : fopen(path, "r");
    char *bytes = NULL;
    size_t room = 0;
    const ssize_t n = in == NULL ? -1 : getdelim(&bytes, &room, '\0', in); /* up to a NUL byte */
    const struct spec_text text = {.path = in == stdin ? "standard input" : path, .text = bytes};
    enum exit_status status =
        in == NULL || (n < 0 && !feof(in))
            ? print_failure(STATUS_FILE, "cannot read '%s': %s", path, strerror(errno))
            : parse_spec(&text, n < 0 ? 0 : (size_t)n, name, file);
    if (in != NULL && in != stdin)
        fclose(in);
    free(bytes);
    return status;
}

/* -- Writing -- */

static json_t *node_json(const gf_node *node)
{
    json_t *shape = json_array();
    for (size_t i = 0; i < node->ndim; i++)
        json_array_append_new(shape, json_integer((json_int_t)node->shape[i]));
    /* The * leaves out a member that is NULL. */
    return json_pack("{s:s*, s:s, s:o, s:o*, s:o*}", "name",
                     node->name[0] != '\0' ? node->name : NULL, "dtype", gf_dtype_name(node->dtype),
                     "shape", shape, "requires_grad", node->requires_grad ? NULL : json_false(),
                     "expected", node->expected > 0 ? json_integer(node->expected) : NULL);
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
    return json_pack("{s:s, s:I, s:I, s:I, s:s, s:s, s:s, s:I, s:s, s:b, s:I, s:o}", "name",
                     gf_job_name(job), "world_size", (json_int_t)gf_job_world_size(job), "quorum",
                     (json_int_t)gf_job_quorum(job), "grace_ms", (json_int_t)gf_job_grace_ms(job),
                     "reduction", word_of(reductions, (int)gf_job_reduction(job)), "accumulation",
                     word_of(accumulations, (int)gf_job_accumulation(job)), "non_finite",
                     word_of(non_finites, (int)gf_job_non_finite(job)), "retain_rounds",
                     (json_int_t)gf_job_retain_rounds(job), "durability",
                     word_of(durabilities, (int)gf_job_durability(job)), "error_feedback",
                     (int)gf_job_error_feedback(job), "round_bytes",
                     (json_int_t)gf_job_round_bytes(job), "nodes", nodes);
}
