#include "gradfold/pieces.h"

#include "lib/call.h"

gf_code gf_pull_piece(gf_client *client, const gf_pull_args *args, const gf_piece_range *piece,
                      gf_pull_result *result, gf_error *error)
{
    Gradfold__V1__Piece message = GRADFOLD__V1__PIECE__INIT;
    SET(&message, begins, piece->begins);
    SET(&message, first_element, piece->first_element);
    SET(&message, elements, piece->elements);
    gf_op *op = nullptr;
    gf_code code = call_pull(client, args, (struct pull_options){.piece = &message}, &op, error);
    if (code == GF_OK)
        code = gf_op_wait(op, error);
    if (code == GF_OK)
        gf_op_pull_result(op, result);
    gf_op_free(op);
    return code;
}
