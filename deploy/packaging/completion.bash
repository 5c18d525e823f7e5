# shellcheck shell=bash
# Completes gradfoldctl in bash. All commands and options come from its help.

_gradfold()
{
    local program=${COMP_WORDS[0]} command=${COMP_WORDS[1]}
    local current=${COMP_WORDS[COMP_CWORD]} before=${COMP_WORDS[COMP_CWORD - 1]}
    local help options wanted='' words=''
    if ((COMP_CWORD == 1)) || [[ $command == help ]]; then
        words=$("$program" help 2>/dev/null | sed -nE '/^Commands:/,/^$/s/^  ([a-z-]+) .*/\1/p')
        ((COMP_CWORD > 1)) || words+=' --help --version'
    else
        help=$("$program" help "$command" 2>/dev/null)
        # A line for each option, such as "--server ADDRESS".
        options=$(sed -nE 's/^ {2,6}(-\w( [A-Z]+)?, )?(--[a-z0-9-]+( [A-Z]+)?).*/\3/p' <<<"$help")
        wanted=$(awk -v option="$before" '$1 == option { print $2 }' <<<"$options")
        if [[ -z $wanted && $current == -* ]]; then
            words=$(cut -d ' ' -f 1 <<<"$options")
        elif [[ -z $wanted ]]; then # the operands of the usage line
            wanted=$(sed -n '1s/.*\[OPTION\]\.\.\.//p' <<<"$help")
            words=$(grep -oE '[a-z]+' <<<"$wanted")
            [[ $wanted != ' JOB FILE' || $before != "$command" ]] || wanted=JOB
        fi
    fi
    if [[ -z $words && $wanted =~ FILE|DIR ]]; then
        compopt -o filenames 2>/dev/null
        mapfile -t COMPREPLY < <(compgen -f -- "$current")
        return
    fi
    # compgen runs the commands in its words, so names of jobs with other characters are left out.
    if [[ $wanted == *JOB* && $options == *--timeout* ]]; then
        words=$("$program" jobs --timeout 500ms 2>/dev/null | LC_ALL=C grep -ax '[A-Za-z0-9._-]*')
    fi
    mapfile -t COMPREPLY < <(compgen -W "$words" -- "$current")
}

complete -F _gradfold gradfoldctl
