#include "changed_settings.h"

#include <fnmatch.h>
#include <inttypes.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "job_settings.h"

/* The value of one --set. */
struct assignment {
    const char *text;
    const char *nodes; /* a pattern of names; NULL: the job's optimizer */
    enum optimizer_number number;
    double value;
};

bool changed_settings_are_given(const struct command_line *line)
{
    return command_line_number(line, "world-size") > 0 || command_line_number(line, "quorum") > 0 ||
           command_line_text(line, "set") != nullptr;
}

static enum exit_status change_workers(const struct command_line *line, gf_job_args *args)
{
    const uint32_t world_size = (uint32_t)command_line_number(line, "world-size");
    const uint32_t quorum = (uint32_t)command_line_number(line, "quorum");
    const bool is_synchronous =
        args->quorum == args->world_size && !(args->spread && args->quorum == 1);
    if (world_size > 0)
        args->world_size = world_size;
    if (quorum > 0)
        args->quorum = quorum;
    else if (is_synchronous)
        args->quorum = args->world_size;
    if (args->quorum <= args->world_size)
        return STATUS_DONE;
    return print_failure(STATUS_USAGE,
                         "cannot import job '%s': a quorum of %" PRIu32 " exceeds its %" PRIu32
                         " worker%s. Give both --world-size and --quorum",
                         args->name, args->quorum, args->world_size, text_plural(args->world_size));
}

/* words: a copy of assignment->text, which is cut, and which assignment->nodes then borrows. */
static enum exit_status assignment_read(struct assignment *assignment, char *words)
{
    char *value = strrchr(words, '='), *end;
    if (value == nullptr)
        return print_failure(STATUS_USAGE,
                             "cannot use --set '%s': write NAME=VALUE or NODE:NAME=VALUE, such as "
                             "lr=0.01",
                             assignment->text);
    *value++ = '\0';
    assignment->value = strtod(value, &end);
    if (end == value || *end != '\0' || !isfinite(assignment->value))
        return print_failure(STATUS_USAGE,
                             "cannot use --set '%s': the value must be a number, such as 0.01 or "
                             "1e-3",
                             assignment->text);
    char *colon = strrchr(words, ':');
    if (colon != nullptr) {
        *colon = '\0';
        assignment->nodes = words;
    }
    const char *name = colon != nullptr ? colon + 1 : words;
    for (assignment->number = 0; assignment->number < OPTIMIZER_NUMBERS; assignment->number++)
        if (strcmp(optimizer_number_name(assignment->number), name) == 0)
            return STATUS_DONE;
    return print_failure(STATUS_USAGE,
                         "cannot use --set '%s': no optimizer has the setting '%s'. `gradfoldctl "
                         "import --help` lists the names",
                         assignment->text, name);
}

/* Returns false if the optimizer does not have the number. */
static bool assign_to(gf_optimizer *optimizer, const struct assignment *assignment)
{
    if (!optimizer_has_number((enum optimizer_kind)optimizer->kind, assignment->number))
        return false;
    *optimizer_number_in(optimizer, assignment->number) = assignment->value;
    if (assignment->number == NUMBER_MOMENTUM && assignment->value == 0)
        optimizer->nesterov = false; /* which the server refuses without momentum */
    return true;
}

static enum exit_status assign_to_job(gf_optimizer *optimizer, const struct assignment *assignment)
{
    if (assign_to(optimizer, assignment))
        return STATUS_DONE;
    return print_failure(STATUS_USAGE,
                         "cannot use --set '%s': the job's optimizer is %s, which has no %s. For "
                         "a node with an optimizer of its own, write NODE:%s",
                         assignment->text, optimizer_name((enum optimizer_kind)optimizer->kind),
                         optimizer_number_name(assignment->number), assignment->text);
}

static enum exit_status assign_to_nodes(const gf_job_args *args, gf_optimizer *of_nodes,
                                        const struct assignment *assignment)
{
    bool has_node = false, is_assigned = false;
    for (size_t id = 0; id < args->n_nodes; id++) {
        struct short_text id_name;
        if (fnmatch(assignment->nodes, tensor_name_of_node(&args->nodes[id], id, &id_name), 0) != 0)
            continue;
        has_node = true;
        is_assigned |= assign_to(&of_nodes[id], assignment);
    }
    if (is_assigned)
        return STATUS_DONE;
    if (!has_node)
        return print_failure(STATUS_USAGE, "cannot use --set '%s': the job has no node '%s'",
                             assignment->text, assignment->nodes);
    return print_failure(STATUS_USAGE,
                         "cannot use --set '%s': '%s' has no optimizer of its own with %s. To "
                         "change the job's optimizer, leave out '%s:'",
                         assignment->text, assignment->nodes,
                         optimizer_number_name(assignment->number), assignment->nodes);
}

enum exit_status changed_settings_apply(const struct command_line *line, gf_job_args *args,
                                        gf_optimizer *of_job, gf_optimizer *of_nodes)
{
    enum exit_status status = change_workers(line, args);
    size_t at = 0;
    while (status == STATUS_DONE) {
        struct assignment assignment = {.text = command_line_next(line, "set", &at)};
        if (assignment.text == nullptr)
            break;
        char *words = strdup(assignment.text);
        status = words != nullptr ? assignment_read(&assignment, words) : print_no_memory();
        if (status == STATUS_DONE)
            status = assignment.nodes != nullptr ? assign_to_nodes(args, of_nodes, &assignment)
                                                 : assign_to_job(of_job, &assignment);
        free(words);
    }
    return status;
}
