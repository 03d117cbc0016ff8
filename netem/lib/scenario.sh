# shellcheck shell=bash
# Parses scenario files. Does not modify the host.

# duration_ms TEXT: prints a duration such as 500ms, 10s, 1.5m or 1h in milliseconds.
duration_ms() {
    # Remote hosts receive every duration in milliseconds, so that unit allows more digits.
    if [[ $1 =~ ^([1-9][0-9]{0,12})ms$ ]]; then
        printf '%s\n' "${BASH_REMATCH[1]}"
        return
    fi
    [[ $1 =~ ^[0-9]{1,6}(\.[0-9]{1,3})?(ms|s|m|h)$ ]] || { usage_error "'$1' is not a duration such as 500ms, 10s, 5m, 1h"; return; }
    awk -v number="${1%%[a-z]*}" -v unit="${BASH_REMATCH[2]}" 'BEGIN {
        scale["ms"] = 1; scale["s"] = 1000; scale["m"] = 60000; scale["h"] = 3600000
        printf "%.0f\n", number * scale[unit] }'
}

# action_check ACTION ARGUMENT...: validates an action. The result does not depend on the host.
action_check() {
    local action=$1
    shift
    case $action in
        apply)
            if [ "${1-}" = regions ] && [ $# = 1 ]; then return; fi
            resolve_spec "$@" >/dev/null
            ;;
        link)
            [ $# -ge 3 ] || { usage_error "link takes two sets and a profile or netem parameters: link n1 n3 profile 3g"; return; }
            cuts_one_way "$1" "$2" >/dev/null || return
            shift 2
            if [ "$1" = one-way ]; then shift; fi
            resolve_spec "$@" >/dev/null
            ;;
        partition) cuts_of_partition "$@" >/dev/null ;;
        cut) cuts_one_way "$@" >/dev/null ;;
        heal | clear | end) [ $# = 0 ] || usage_error "$action takes no arguments" ;;
        note) [ $# -gt 0 ] || usage_error "note takes a message" ;;
        kill | start | kill-redis | start-redis | freeze | thaw | move)
            [ $# = 1 ] || { usage_error "$action takes one set of nodes"; return; }
            set_nodes "$1" >/dev/null
            ;;
        *) usage_error "unknown action '$action': expected apply, link, partition, cut, heal, clear, note or end, or in netem/lab also kill, start, kill-redis, start-redis, freeze, thaw, move" ;;
    esac
}

# scenario_lines FILE: validates a scenario, and prints `MILLISECONDS ACTION ARGUMENT...` for each step. The caller
# must read the cluster file first.
scenario_lines() {
    local text line fields at last=0 number=0 out=()
    text=$(text_of "$1") || return
    while IFS= read -r line; do
        number=$((number + 1))
        read -ra fields <<<"${line%%#*}"
        if [ "${#fields[@]}" = 0 ]; then continue; fi
        [[ ${fields[0]} == t+* ]] || { usage_error "$1, line $number: expected a time such as t+10s, found '${fields[0]}'"; return; }
        at=$(duration_ms "${fields[0]#t+}") || { usage_error "in $1, line $number"; return; }
        [ "$at" -ge "$last" ] || { usage_error "$1, line $number: ${fields[0]} is earlier than the previous line"; return; }
        [ "${#fields[@]}" -gt 1 ] || { usage_error "$1, line $number: missing action after ${fields[0]}"; return; }
        action_check "${fields[@]:1}" || { usage_error "in $1, line $number: $line"; return; }
        last=$at
        out+=("$at ${fields[*]:1}")
        if [ "${fields[1]}" = end ]; then break; fi
    done <<<"$text"
    [ "${#out[@]}" -gt 0 ] || { usage_error "$1 is empty"; return; }
    printf '%s\n' "${out[@]}"
}
