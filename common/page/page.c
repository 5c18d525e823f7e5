/* The files of the web page. The build compresses them and puts them into the program. */
#include "page/page.h"

#include <stdint.h>
#include <string.h>
#include <strings.h>

/* Defines NAME_start and NAME_end around the contents of FILE.gz. */
#define EMBED(name, file)                                                              \
    __asm__(".pushsection .rodata\n" #name "_start:\n"                                 \
            ".incbin \"" PAGE_FOLDER "/" file ".gz\"\n" #name "_end:\n.popsection\n"); \
    extern const char name##_start[] __attribute__((visibility("hidden")));            \
    extern const char name##_end[] __attribute__((visibility("hidden")))

EMBED(page_html, "index.html");
EMBED(page_css, "page.css");
EMBED(page_js, "page.js");
EMBED(page_icon, "icon.svg");
EMBED(page_charts, "dygraph.js");

static const struct page_file {
    const char *path, *type, *start, *end;
} files[] = {
    {"/", "text/html; charset=utf-8", page_html_start, page_html_end},
    {"/page.css", "text/css; charset=utf-8", page_css_start, page_css_end},
    {"/page.js", "text/javascript; charset=utf-8", page_js_start, page_js_end},
    {"/icon.svg", "image/svg+xml", page_icon_start, page_icon_end},
    {"/dygraph.js", "text/javascript; charset=utf-8", page_charts_start, page_charts_end},
};

static const struct page_file *find_file(const char *path)
{
    for (size_t i = 0; i < sizeof files / sizeof *files; i++)
        if (strcmp(files[i].path, path) == 0)
            return &files[i];
    return NULL;
}

bool page_has(const char *path)
{
    return find_file(path) != NULL;
}

void page_add_headers(struct MHD_Response *response, const char *type)
{
    MHD_add_response_header(response, "Content-Type", type);
    MHD_add_response_header(response, "Cache-Control", "no-store");
    MHD_add_response_header(response, "X-Content-Type-Options", "nosniff");
}

struct MHD_Response *page_file(const char *path)
{
    const struct page_file *file = find_file(path);
    struct MHD_Response *response = MHD_create_response_from_buffer(
        (size_t)(file->end - file->start), (void *)(uintptr_t)file->start, MHD_RESPMEM_PERSISTENT);
    if (response == NULL)
        return NULL;
    page_add_headers(response, file->type);
    MHD_add_response_header(response, "Content-Encoding", "gzip");
    MHD_add_response_header(response, "Content-Security-Policy",
                            "default-src 'self'; base-uri 'none'; form-action 'none'; "
                            "frame-ancestors 'none'");
    return response;
}

bool page_allows_host(const char *host)
{
    static const char local[] = "localhost";
    size_t n = host[0] == '[' ? strcspn(host, "]") + 1 : strcspn(host, ":");
    return strncmp(host, "[::1]", 5) == 0 ||
           (n == sizeof local - 1 && strncasecmp(host, local, n) == 0) ||
           (strncmp(host, "127.", 4) == 0 && strspn(host, "0123456789.") == n);
}
