/* Answers that are written in pieces. */
#include <string.h>

#include "admin/admin_internal.h"

static ssize_t answer_read(void *context, uint64_t position, char *out, size_t room)
{
    struct long_answer *a = context;
    (void)position;
    while (a->sent == a->text.length && !a->complete && !a->text.failed) {
        a->text.length = a->sent = 0;
        a->write(a);
    }
    if (a->text.failed)
        return MHD_CONTENT_READER_END_WITH_ERROR;
    size_t n = a->text.length - a->sent;
    if (n == 0)
        return MHD_CONTENT_READER_END_OF_STREAM;
    n = n < room ? n : room;
    memcpy(out, a->text.bytes + a->sent, n);
    a->sent += n;
    return (ssize_t)n;
}

static void answer_free(void *context)
{
    struct long_answer *a = context;
    text_free(&a->text);
    a->free(a);
}

struct MHD_Response *answer_response(struct long_answer *answer)
{
    struct MHD_Response *response = MHD_create_response_from_callback(
        MHD_SIZE_UNKNOWN, PIECE_BYTES, answer_read, answer, answer_free);
    if (response == NULL)
        answer_free(answer);
    return response;
}
