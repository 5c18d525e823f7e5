#include "core/rounds/damage.h"

#include <inttypes.h>

#include "core/rounds/seats.h"
#include "core/rounds/weights.h"
#include "core/state.h"

bool damage_restore(struct core *core, struct part *part, uint64_t round)
{
    list_each (link, &part->rounds)
        if (list_entry(link, struct round, link)->number >= round)
            round_free(core, list_entry(link, struct round, link));
    part->is_damaged = true;
    seats_forget_absences(part);
    return round_new(core, part, round, core->now_ms) != nullptr;
}

enum code damage_check(const struct part *part, struct error *error)
{
    if (!part->is_damaged)
        return CODE_OK;
    if (part->weights == nullptr)
        return error_set(
            error, CODE_CHECKSUM_MISMATCH,
            "the job is damaged on the server's disk, and no version of its weights is "
            "intact. Run `gradfoldctl delete %.60s`, and import a backup",
            part->job->name);
    return error_set(
        error, CODE_CHECKSUM_MISMATCH,
        "the job is damaged on the server's disk. Version %" PRIu64 " of its weights is "
        "intact, and later ones may be lost. To continue from it, run `gradfoldctl export "
        "%.60s FILE`, delete the job, and import the file",
        weights_version(part), part->job->name);
}

enum code damage_admit(const struct event *event, struct error *error)
{
    if (!event->store_has_unknown_damage || !event->draft->part->rules.holds_weights)
        return CODE_OK;
    return error_set(
        error, CODE_CHECKSUM_MISMATCH,
        "damage to the server's disk has destroyed jobs whose names are unknown, and this may "
        "be one of them. Stop the workers of lost models. Then delete the file "
        "'" UNKNOWN_DAMAGE_FILE "' in the server's state directory, and import their backups");
}
