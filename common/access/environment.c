#include "access/environment.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum code token_of_environment(char text[static TOKEN_TEXT_MAX], struct error *error)
{
    const char *given = getenv("GRADFOLD_TOKEN");
    const char *file = getenv("GRADFOLD_TOKEN_FILE");
    text[0] = '\0';
    if (given == NULL || given[0] == '\0')
        return file != NULL && file[0] != '\0' ? token_read(file, text, error) : CODE_OK;
    token_extract(given, text);
    if (text[0] == '\0')
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "GRADFOLD_TOKEN contains only spaces or quotes");
    return CODE_OK;
}

const char *http_proxy_of_environment(void)
{
    const char *url = getenv("https_proxy");
    if (url == NULL)
        url = getenv("HTTPS_PROXY");
    return url != NULL && url[0] != '\0' ? url : NULL;
}

bool is_yes(const char *text)
{
    return text != NULL && (strcmp(text, "1") == 0 || strcmp(text, "on") == 0 ||
                            strcmp(text, "true") == 0 || strcmp(text, "yes") == 0);
}
