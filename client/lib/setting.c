#include "gradfold/setting.h"

#include "base/settings.h"
#include "link/proxy_login.h"
#include "link/report.h"

gf_code gf_setting_parse(const char *variable, const char *source, const char *text,
                         const char **spelling, uint64_t *number, gf_error *error)
{
    struct option_value value;
    struct error reason;
    if (setting_parse(variable, source, text, &value, &reason) != CODE_OK)
        return report(error, GF_INVALID_ARGUMENT, "%s", reason.message);
    *spelling = value.text;
    *number = value.number;
    return report_ok(error);
}

bool gf_setting_proxy_is_refused(void)
{
    return proxy_login_explain(NULL) != GF_OK;
}
