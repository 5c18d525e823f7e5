#include "link/address.h"

#include "link/report.h"

gf_code address_parse(const char *text, struct address *address, gf_error *error)
{
    const char *wrong = text != NULL ? address_read(text, address) : "it is NULL";
    if (wrong == NULL)
        return report_ok(error);
    return report(error, GF_INVALID_ARGUMENT, "cannot use address '%.300s': %s",
                  text != NULL ? text : "", wrong);
}
