/* Push, pull, or both: the blocking and the asynchronous functions. */
#include "lib/op.h"
#include "lib/pull.h"
#include "lib/push.h"
#include "link/report.h"

static gf_code transfer_add_push(struct gf_op *op, const gf_push_args *given, gf_error *error)
{
    gf_push_args args;
    gf_code code = args_read(&args, sizeof args, given, "gf_push_args", error);
    return code == GF_OK ? push_request_new(op->client, &args, &op->push, error) : code;
}

/* viewable: the caller can take a view. */
static gf_code transfer_add_pull(struct gf_op *op, const gf_pull_args *given, bool viewable,
                                 gf_error *error)
{
    gf_pull_args args;
    gf_code code = args_read(&args, sizeof args, given, "gf_pull_args", error);
    if (code == GF_OK && args.view && !viewable)
        return report(error, GF_INVALID_ARGUMENT, "pull: a view needs a gf_pull_result");
    return code == GF_OK ? pull_request_new(op->client, &args, &op->pull, error) : code;
}

/* Submits a push, a pull or both. *op is set on success only. */
static gf_code transfer_submit(gf_client *client, const gf_push_args *push,
                               const gf_pull_args *pull, bool viewable, bool background, gf_op **op,
                               gf_error *error)
{
    struct gf_op *made = op_new(client);
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for an operation");
    gf_code code = GF_OK;
    if (push != NULL)
        code = transfer_add_push(made, push, error);
    if (pull != NULL && code == GF_OK)
        code = transfer_add_pull(made, pull, viewable, error);
    if (code == GF_OK)
        code = op_submit(made, background, error);
    if (code != GF_OK) {
        gf_op_free(made);
        return code;
    }
    *op = made;
    return report_ok(error);
}

gf_code transfer_start(gf_client *client, const gf_push_args *push, const gf_pull_args *pull,
                       gf_op **op, gf_error *error)
{
    return transfer_submit(client, push, pull, true, false, op, error);
}

static gf_code transfer_run(gf_client *client, const gf_push_args *push, const gf_pull_args *pull,
                            gf_push_result *pushed, gf_pull_result *pulled, gf_error *error)
{
    struct gf_op *op = NULL;
    gf_code code = transfer_submit(client, push, pull, pulled != NULL, false, &op, error);
    if (code != GF_OK)
        return code;
    code = gf_op_wait(op, error);
    if (code == GF_OK && pushed != NULL)
        push_result(op->push, pushed);
    if (code == GF_OK && pulled != NULL)
        pull_take_result(op->pull, pulled);
    gf_op_free(op);
    return code;
}

gf_code gf_push(gf_client *client, const gf_push_args *args, gf_push_result *result,
                gf_error *error)
{
    return transfer_run(client, args, NULL, result, NULL, error);
}

gf_code gf_pull(gf_client *client, const gf_pull_args *args, gf_pull_result *result,
                gf_error *error)
{
    return transfer_run(client, NULL, args, NULL, result, error);
}

gf_code gf_push_pull(gf_client *client, const gf_push_args *push, const gf_pull_args *pull,
                     gf_push_result *pushed, gf_pull_result *pulled, gf_error *error)
{
    return transfer_run(client, push, pull, pushed, pulled, error);
}

gf_code gf_push_submit(gf_client *client, const gf_push_args *args, gf_op **op, gf_error *error)
{
    return transfer_submit(client, args, NULL, true, true, op, error);
}

gf_code gf_pull_submit(gf_client *client, const gf_pull_args *args, gf_op **op, gf_error *error)
{
    return transfer_submit(client, NULL, args, true, true, op, error);
}

gf_code gf_push_pull_submit(gf_client *client, const gf_push_args *push, const gf_pull_args *pull,
                            gf_op **op, gf_error *error)
{
    return transfer_submit(client, push, pull, true, true, op, error);
}
