# shellcheck shell=bash
# Modifies the host: updates the desired state of the links, runs the resulting commands (the plan) under a lock, and
# schedules the automatic undo.

# set_path FROM TO SPEC: records the netem parameters for traffic from FROM to TO, if this host shapes that traffic.
set_path() {
    if [ "$1" = "$self" ] && [ "$shape_direction" != in ]; then out_specs[$2]=$3; fi
    if [ "$2" = "$self" ] && [ "$shape_direction" != out ]; then in_specs[$1]=$3; fi
}

want_apply() {
    local spec='' name regions='' peers
    if [ "${1-}" = regions ] && [ $# = 1 ]; then regions=1; else spec=$(resolve_spec "$@") || return; fi
    peers=$(set_nodes "${to_set:-all}") || return
    for name in $peers; do
        if [ "$name" = "$self" ]; then continue; fi
        if [ -n "$regions" ]; then spec=$(region_spec "${region_of[$self]-}" "${region_of[$name]-}") || return; fi
        set_path "$self" "$name" "$spec"
        set_path "$name" "$self" "$spec"
    done
}

want_link() {
    local pairs spec directions from to one_way=
    [ $# -ge 3 ] || { usage_error "link takes two sets and a SPEC: link n1 n3 profile 3g"; return; }
    pairs=$(cuts_one_way "$1" "$2") || return
    shift 2
    if [ "$1" = one-way ]; then
        one_way=1
        shift
    fi
    spec=$(resolve_spec "$@") || return
    directions=$pairs
    if [ -z "$one_way" ]; then directions+=$'\n'$(awk '{ print $2, $1 }' <<<"$pairs"); fi
    while read -r from to; do set_path "$from" "$to" "$spec"; done <<<"$directions"
}

# want_cuts TEXT: adds each `FROM TO` line to the desired cuts. A cut drops all packets from node FROM to node TO.
want_cuts() {
    local from to
    while read -r from to; do
        if [ -n "$to" ]; then cuts["$from $to"]=1; fi
    done <<<"$1"
}

# want SUBCOMMAND ARGUMENT...: updates the desired state in memory. Does not modify the host.
want() {
    local found
    case $1 in
        apply) want_apply "${@:2}" ;;
        link) want_link "${@:2}" ;;
        cut) found=$(cuts_one_way "${@:2}") && want_cuts "$found" ;;
        partition) found=$(cuts_of_partition "${@:2}") && cuts=() && want_cuts "$found" ;;
        heal)
            [ $# = 1 ] || { usage_error "heal takes no arguments"; return; }
            cuts=()
            ;;
    esac
}

# locked COMMAND...: runs a command as root, holding the lock that serializes changes to this host.
locked() {
    if [ -n "$dry_run" ]; then
        "$@"
        return
    fi
    [ "$(id -u)" = 0 ] || { fail "this needs root: try sudo, or --dry-run"; return; }
    mkdir -p "$state_dir"
    {
        flock 9
        "$@"
    } 9>"$state_dir/lock"
}

clear_all() {
    [ "${#arguments[@]}" = 0 ] || [ "$subcommand" = run ] || [ "$subcommand" = undo-at ] || { usage_error "clear takes no arguments"; return; }
    plan_clear
    execute_plan || return
    if [ -z "$dry_run" ]; then state_remove; fi
}

# arm_undo MILLISECONDS: starts a detached process that removes all impairments from this host after MILLISECONDS, even
# if the caller has died by then.
arm_undo() {
    local deadline token
    if [ -n "$dry_run" ]; then
        printf '# after %s s: netem clear\n' $((($1 + 999) / 1000))
        return
    fi
    deadline=$(($(uptime_seconds) + ($1 + 999) / 1000))
    token=$$-$RANDOM
    printf '%s %s\n' "$token" "$deadline" >"$state_dir/undo"
    # The process must not inherit the lock or the terminal.
    setsid bash "$netem_home/netem" undo-at "$token" "$deadline" </dev/null >>"$state_dir/undo.log" 2>&1 9>&- &
}

# undo_at TOKEN UPTIME: clears the host when its uptime reaches UPTIME seconds. Returns without clearing if the undo
# file no longer holds TOKEN, which means that the undo was cancelled or replaced.
undo_at() {
    local token=
    while read -r token _ 2>/dev/null <"$state_dir/undo" && [ "$token" = "$1" ]; do
        if [ "$(uptime_seconds)" -ge "$2" ]; then
            locked clear_all
            return
        fi
        sleep 1
    done
}

# change SUBCOMMAND ARGUMENT...: applies a subcommand to this host. If any of the resulting tc, ip or nft commands
# fails, removes all of this tool's settings from the host.
change() {
    state_read
    find_cluster && find_host || return
    want "$@" || return
    make_plan || return
    if [ -z "$dry_run" ]; then state_begin; fi
    if [ -n "$for_ms" ]; then arm_undo "$for_ms"; fi
    if ! execute_plan; then
        plan_clear
        if execute_plan; then state_remove; fi
        fail "the change failed, and all of netem's settings were removed from this host"
        return
    fi
    if [ -z "$dry_run" ]; then state_write; fi
}
