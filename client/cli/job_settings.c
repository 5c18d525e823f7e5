#include "job_settings.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static const char *const reductions[] = {"sum", "mean", NULL};
static const char *const accumulations[] = {"exact", "in_order", NULL};
static const char *const non_finites[] = {"reject", "propagate", NULL};
static const char *const durabilities[] = {"server", "memory", NULL};

double *optimizer_number_in(gf_optimizer *optimizer, enum optimizer_number number)
{
    double *const numbers[OPTIMIZER_NUMBERS] = {[NUMBER_LR] = &optimizer->lr,
                                                [NUMBER_WEIGHT_DECAY] = &optimizer->weight_decay,
                                                [NUMBER_MOMENTUM] = &optimizer->momentum,
                                                [NUMBER_BETA1] = &optimizer->beta1,
                                                [NUMBER_BETA2] = &optimizer->beta2,
                                                [NUMBER_EPS] = &optimizer->eps,
                                                [NUMBER_INITIAL_ACCUMULATOR_VALUE] =
                                                    &optimizer->initial_accumulator_value};
    return numbers[number];
}

static json_t *optimizer_json(const gf_optimizer *optimizer)
{
    if (optimizer == nullptr)
        return nullptr;
    gf_optimizer copy = *optimizer;
    const enum optimizer_kind kind = (enum optimizer_kind)optimizer->kind;
    json_t *object = json_pack("{s:s}", "kind", optimizer_name(kind));
    for (enum optimizer_number number = 0; number < OPTIMIZER_NUMBERS; number++)
        if (optimizer_has_number(kind, number))
            json_object_set_new(object, optimizer_number_name(number),
                                json_real(*optimizer_number_in(&copy, number)));
    if (optimizer->nesterov)
        json_object_set_new(object, "nesterov", json_true());
    if (optimizer->rowwise)
        json_object_set_new(object, "rowwise", json_true());
    return object;
}

/* The seed is a text, because many readers of JSON have no unsigned integers of 64 bits. */
static json_t *init_json(const gf_uniform *init)
{
    if (init == nullptr)
        return nullptr;
    return json_pack("{s:f, s:f, s:s}", "low", init->low, "high", init->high, "seed",
                     text_printf("%" PRIu64, init->seed).text);
}

bool job_has_optimizers(const gf_job *job)
{
    for (const gf_node *node = job->nodes; node < job->nodes + job->n_nodes; node++)
        if (node->optimizer != nullptr || node->capacity > 0 || node->init != nullptr)
            return true;
    return job->optimizer != nullptr;
}

static json_t *node_json(const gf_node *node)
{
    json_t *shape = json_array();
    for (size_t i = 0; i < node->ndim; i++)
        json_array_append_new(shape, json_integer((json_int_t)node->shape[i]));
    /* The * leaves out a member that is NULL. */
    return json_pack("{s:s*, s:s, s:o, s:o*, s:o*, s:o*, s:o*, s:o*, s:o*, s:o*}", "name",
                     node->name[0] != '\0' ? node->name : NULL, "dtype", gf_dtype_name(node->dtype),
                     "shape", shape, "requires_grad", node->frozen ? json_false() : NULL,
                     "auxiliary", node->auxiliary ? json_true() : NULL, "expected",
                     node->expected > 0 ? json_integer(node->expected) : NULL, "rows",
                     node->rows > 0 ? json_integer((json_int_t)node->rows) : NULL, "capacity",
                     node->capacity > 0 ? json_integer((json_int_t)node->capacity) : NULL,
                     "optimizer", optimizer_json(node->optimizer), "init", init_json(node->init));
}

/* A newer server may have values that have no name in this version. */
static const char *word_of(const char *const words[], int value)
{
    for (int i = 0; words[i] != NULL; i++)
        if (i == value - 1)
            return words[i];
    return "unknown";
}

json_t *job_settings_json(const gf_job *job)
{
    json_t *nodes = json_array();
    for (uint64_t id = 0; id < job->n_nodes; id++)
        json_array_append_new(nodes, node_json(&job->nodes[id]));
    return json_pack(
        "{s:s, s:I, s:I, s:I, s:s, s:s, s:s, s:I, s:s, s:b, s:I, s:o*, s:o*, s:o*, s:o}", "name",
        job->name, "world_size", (json_int_t)job->world_size, "quorum", (json_int_t)job->quorum,
        "grace_ms", (json_int_t)job->grace_ms, "reduction",
        word_of(reductions, (int)job->reduction), "accumulation",
        word_of(accumulations, (int)job->accumulation), "non_finite",
        word_of(non_finites, (int)job->non_finite), "retain_rounds", (json_int_t)job->retain_rounds,
        "durability", word_of(durabilities, (int)job->durability), "error_feedback",
        (int)job->error_feedback, "round_bytes", (json_int_t)job->round_bytes, "holds_weights",
        job->holds_weights ? json_true() : NULL, "sums_by_default",
        job->sums_by_default ? json_true() : NULL, "optimizer", optimizer_json(job->optimizer),
        "nodes", nodes);
}

/* -- Reading -- */

/* 0: the word is unknown. */
static int value_of_word(const char *const words[], const char *word)
{
    for (int i = 0; words[i] != NULL; i++)
        if (strcmp(words[i], word) == 0)
            return i + 1;
    return 0;
}

static bool is_uint32(json_int_t number)
{
    return number >= 0 && number <= UINT32_MAX;
}

/* Reads the member "optimizer" of `owner`. If there is one, sets *pointer to `optimizer`. */
static bool read_optimizer(const json_t *owner, gf_optimizer *optimizer,
                           const gf_optimizer **pointer)
{
    json_t *object = json_object_get(owner, "optimizer");
    const char *name;
    int nesterov = 0, rowwise = 0;
    if (object == nullptr)
        return true;
    if (json_unpack(object, "{s:s, s?b, s?b}", "kind", &name, "nesterov", &nesterov, "rowwise",
                    &rowwise) != 0)
        return false;
    enum optimizer_kind kind = OPTIMIZER_ADD;
    while (kind < OPTIMIZER_KINDS && strcmp(optimizer_name(kind), name) != 0)
        kind++;
    if (kind == OPTIMIZER_KINDS)
        return false;
    *optimizer = (gf_optimizer){
        .kind = (gf_optimizer_kind)kind, .nesterov = nesterov != 0, .rowwise = rowwise != 0};
    for (enum optimizer_number number = 0; number < OPTIMIZER_NUMBERS; number++) {
        const json_t *value = json_object_get(object, optimizer_number_name(number));
        if (json_is_number(value) != optimizer_has_number(kind, number))
            return false;
        *optimizer_number_in(optimizer, number) = json_number_value(value);
    }
    *pointer = optimizer;
    return true;
}

static bool read_init(json_t *object, gf_uniform *init)
{
    const char *seed;
    if (json_unpack(object, "{s:F, s:F, s:s}", "low", &init->low, "high", &init->high, "seed",
                    &seed) != 0)
        return false;
    init->seed = strtoull(seed, nullptr, 10);
    return strcmp(text_printf("%" PRIu64, init->seed).text, seed) == 0;
}

bool job_settings_read_rules(json_t *settings, gf_job_args *args, gf_optimizer *optimizer)
{
    json_int_t world_size, quorum, grace_ms, retain_rounds, round_bytes;
    const char *reduction, *durability;
    if (json_unpack(settings, "{s:I, s:I, s:I, s:I, s:I, s:s, s:s}", "world_size", &world_size,
                    "quorum", &quorum, "grace_ms", &grace_ms, "retain_rounds", &retain_rounds,
                    "round_bytes", &round_bytes, "reduction", &reduction, "durability",
                    &durability) != 0)
        return false;
    if (!read_optimizer(settings, optimizer, &args->optimizer))
        return false;
    args->world_size = (uint32_t)world_size;
    args->quorum = (uint32_t)quorum;
    args->grace_ms = (uint64_t)grace_ms;
    args->retain_rounds = (uint32_t)retain_rounds;
    args->round_bytes = (uint64_t)round_bytes;
    args->reduction = (gf_reduction)value_of_word(reductions, reduction);
    args->durability = (gf_durability)value_of_word(durabilities, durability);
    const bool has_known_words = args->reduction != 0 && args->durability != 0;
    if (args->reduction == GF_SUM && json_is_true(json_object_get(settings, "sums_by_default")))
        args->reduction = 0;
    return has_known_words && is_uint32(world_size) && is_uint32(quorum) &&
           is_uint32(retain_rounds) && grace_ms >= 0 && round_bytes >= 0;
}

size_t job_settings_count_nodes(const json_t *settings)
{
    return json_array_size(json_object_get(settings, "nodes"));
}

bool job_settings_read_node(json_t *settings, size_t id, gf_node *node, gf_optimizer *optimizer,
                            gf_uniform *init)
{
    json_t *object = json_array_get(json_object_get(settings, "nodes"), id), *uniform = nullptr;
    json_int_t rows = 0, capacity = 0;
    int is_auxiliary = 0;
    if (json_unpack(object, "{s?s, s?b, s?I, s?I, s?o}", "name", &node->name, "auxiliary",
                    &is_auxiliary, "rows", &rows, "capacity", &capacity, "init", &uniform) != 0)
        return false;
    if (!read_optimizer(object, optimizer, &node->optimizer))
        return false;
    if (uniform != nullptr && !read_init(uniform, init))
        return false;
    node->init = uniform != nullptr ? init : nullptr;
    node->auxiliary = is_auxiliary != 0;
    node->rows = (uint64_t)rows;
    node->capacity = (uint64_t)capacity;
    return rows >= 0 && capacity >= 0;
}

/* -- Other metadata of an export -- */

const char *tensor_name_of_node(const gf_node *node, size_t id, struct short_text *memory)
{
    if (node->name != NULL && node->name[0] != '\0')
        return node->name;
    *memory = text_printf("#%zu", id);
    return memory->text;
}

struct short_text training_text(uint64_t training)
{
    return text_printf("%016" PRIx64, training);
}

bool training_read(uint64_t *training, const char *text)
{
    *training = strtoull(text, NULL, 16);
    return *training != 0 && strcmp(training_text(*training).text, text) == 0;
}

bool named_part_read(struct named_part *named, const char *text)
{
    gf_part *part = &named->part;
    char *number = named->text;
    if (snprintf(named->text, sizeof named->text, "%s", text) >= (int)sizeof named->text)
        return false;
    *part = (gf_part){.name = strsep(&number, ":")};
    if (number == NULL)
        return true;
    json_auto_t *value = json_loads(number, JSON_DECODE_ANY, NULL);
    part->number = (uint32_t)json_integer_value(value);
    return json_is_integer(value) && is_uint32(json_integer_value(value));
}
