# shellcheck shell=bash
# Functions to count checks. The script that includes this file sets $work to a temporary folder.
: "${work:?}"
passed=0
failed=0

# check WHAT COMMAND...: passes if the command succeeds, otherwise prints its output.
check()
{
    local what=$1
    shift
    if "$@" >"$work/logged" 2>&1; then
        passed=$((passed + 1))
        printf '[  ok] %s\n' "$what"
    else
        failed=$((failed + 1))
        printf '[FAIL] %s\n' "$what"
        tail -n 20 "$work/logged" | sed 's/^/       /'
    fi
}

summary()
{
    printf '%d passed, %d failed\n' "$passed" "$failed"
    ((failed == 0))
}

# skipped WHY: ends the script without a test. ctest shows the status 77 as skipped.
skipped()
{
    printf 'SKIPPED: %s\n' "$*"
    exit 77
}
