#include "access/environment.h"

#include <stddef.h>

#include "base/settings.h"

enum code token_of_environment(char text[static TOKEN_TEXT_MAX], struct error *error)
{
    const char *given = setting_text(SETTING_TOKEN);
    const char *file = setting_text(SETTING_TOKEN_FILE);
    text[0] = '\0';
    if (given == NULL)
        return file != NULL ? token_read(file, text, error) : CODE_OK;
    token_extract(given, text);
    if (text[0] == '\0')
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "GRADFOLD_TOKEN contains only spaces or quotes");
    return CODE_OK;
}

const char *http_proxy_of_environment(void)
{
    const char *url = system_variable("https_proxy");
    if (url == NULL)
        url = system_variable("HTTPS_PROXY");
    return url != NULL && url[0] != '\0' ? url : NULL;
}
