#include "link/view_pin.h"

#include <inttypes.h>
#include <stdlib.h>
#include <unistd.h>

#include "link/report.h"
#include "link/request_queue.h"

/* -- Segments ---------------------------------------------------------------------------------- */

struct known_segment {
    struct list entry;
    uint64_t id;
    struct mapping *mapping;
    struct no_inherit region;
};

static void segment_forget(struct segments *segments, struct known_segment *segment)
{
    list_remove(&segment->entry);
    segments->n--;
    no_inherit_remove(&segment->region);
    mapping_unref(segment->mapping);
    free(segment);
}

void segments_forget(struct segments *segments)
{
    list_each (entry, &segments->known)
        segment_forget(segments, list_entry(entry, struct known_segment, entry));
}

static struct known_segment *segment_find(const struct segments *segments, uint64_t id)
{
    list_each (entry, &segments->known)
        if (list_entry(entry, struct known_segment, entry)->id == id)
            return list_entry(entry, struct known_segment, entry);
    return NULL;
}

static gf_code segment_map(int fd, uint64_t id, uint64_t bytes, struct mapping **mapping,
                           gf_error *error)
{
    struct error reason;
    enum code code = mapping_of_file(fd, bytes, mapping, &reason);
    if (code == CODE_OK)
        return GF_OK;
    return report(error, code == CODE_RESOURCE_EXHAUSTED ? GF_CLIENT_SYSTEM : GF_CLIENT_PROTOCOL,
                  "cannot map the server's segment %" PRIu64 ": %s", id, reason.message);
}

/* Maps a new segment, whose descriptor came with the current answer. */
static gf_code segment_add(struct link *link, uint64_t id, uint64_t bytes, gf_error *error)
{
    struct segments *segments = &link->segments;
    struct mapping *mapping;
    int fd = descriptors_take(&link->stream.descriptors, link->frame_at);
    if (fd == LOST_DESCRIPTOR)
        return report(error, GF_CLIENT_SYSTEM,
                      "cannot map the server's segment %" PRIu64 ": too many files are open", id);
    if (fd == NO_DESCRIPTOR)
        return report(error, GF_CLIENT_PROTOCOL,
                      "the server sent segment %" PRIu64 " without its descriptor", id);
    gf_code code = segment_map(fd, id, bytes, &mapping, error);
    close(fd);
    if (code != GF_OK)
        return code;
    struct known_segment *segment = NULL;
    if (segment_find(segments, id) != NULL)
        code = report(error, GF_CLIENT_PROTOCOL, "the server sent segment %" PRIu64 " twice", id);
    else if (segments->n == SEGMENTS_MAX)
        code =
            report(error, GF_CLIENT_PROTOCOL, "the server has more than %d segments", SEGMENTS_MAX);
    else if ((segment = malloc(sizeof *segment)) == NULL)
        code = report(error, GF_CLIENT_SYSTEM, "no memory for a segment");
    if (code != GF_OK) {
        mapping_unref(mapping);
        return code;
    }
    *segment = (struct known_segment){.id = id, .mapping = mapping};
    no_inherit_add(&segment->region, mapping->data, mapping->bytes);
    list_append(&segments->known, &segment->entry);
    segments->n++;
    return GF_OK;
}

/* -- Pins -------------------------------------------------------------------------------------- */

static const struct request_kind end_view_kind = {
    .what = "end view",
    .result = GRADFOLD__V1__RESPONSE__RESULT_END_VIEW,
    .of_connection = true,
};

static void view_pin_ended(struct request *end)
{
    end->link->segments.n_ends--;
    request_free(end);
}

static struct view_pin *view_pin_new(struct link *link, uint64_t pull, struct mapping *segment)
{
    Gradfold__V1__EndView end = GRADFOLD__V1__END_VIEW__INIT;
    struct view_pin *pin = calloc(1, sizeof *pin);
    if (pin == NULL)
        return NULL;
    SET(&end, pull, pull);
    Gradfold__V1__Request *message = REQUEST(end_view, END_VIEW, &end);
    message->has_defer = message->defer = true;
    pin->end.kind = &end_view_kind;
    pin->end.ended = view_pin_ended;
    request_begin(link, &pin->end, GF_NO_TIMEOUT);
    if (request_pack(&pin->end, message, NULL) != GF_OK) {
        request_free(&pin->end);
        return NULL;
    }
    mapping_ref(segment);
    pin->segment = segment;
    no_inherit_add(&pin->region, segment->data, segment->bytes);
    pin->epoch = link->epoch;
    return pin;
}

gf_code view_pin_receive(struct link *link, const Gradfold__V1__Response *response, gf_error *error)
{
    struct segments *segments = &link->segments;
    const Gradfold__V1__PullResult *result = response->pull;
    gf_code code = GF_OK;
    if (response->result_case != GRADFOLD__V1__RESPONSE__RESULT_PULL)
        return GF_OK;
    if (!link->shared && result->has_segment)
        return report(error, GF_CLIENT_PROTOCOL, "the answer lies in memory that is not shared");
    for (size_t i = 0; i < result->n_retired; i++) {
        struct known_segment *retired = segment_find(segments, result->retired[i]);
        if (retired != NULL)
            segment_forget(segments, retired);
    }
    if (!result->has_segment)
        return GF_OK;
    if (segments->n_ends >= ENDS_MAX)
        return report(error, GF_CLIENT_PROTOCOL,
                      "too many views wait for the server to confirm their end");
    if (result->has_segment_bytes)
        code = segment_add(link, result->segment, result->segment_bytes, error);
    if (code != GF_OK)
        return code;
    const struct known_segment *segment = segment_find(segments, result->segment);
    if (segment == NULL)
        return report(error, GF_CLIENT_PROTOCOL,
                      "the answer names segment %" PRIu64 ", which the server has not sent",
                      result->segment);
    link->view_pin = view_pin_new(link, response->id, segment->mapping);
    return link->view_pin != NULL ? GF_OK : report(error, GF_CLIENT_SYSTEM, "no memory for a view");
}

struct view_pin *view_pin_take(struct link *link)
{
    struct view_pin *pin = link->view_pin;
    link->view_pin = NULL;
    return pin;
}

bool view_pin_end(struct link *link, struct view_pin *pin)
{
    struct mapping *segment = pin->segment;
    const bool is_known = link != NULL && pin->epoch == link->epoch;
    no_inherit_remove(&pin->region);
    const bool is_large = segment->bytes > DELAYED_END_BYTES_MAX;
    mapping_unref(segment);
    pin->segment = NULL;
    if (!is_known) {
        request_free(&pin->end);
        return false;
    }
    link->segments.n_ends++;
    request_submit(&pin->end);
    return is_large || link->segments.n_ends > DELAYED_ENDS_MAX;
}
