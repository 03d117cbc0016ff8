# shellcheck shell=bash
# `--ssh`: copies netem to every host that has `ssh=` in the cluster file, and runs the subcommand there as root.

# quoted WORD...: quotes the arguments for a remote shell.
quoted() { printf '%q ' "$@"; }

# on_host NODE ARGUMENT...: runs netem on one host, and prefixes each line of output with the node's name.
on_host() {
    local node=$1 dir='.cache/dynamomini-netem' command
    shift
    command="set -e; mkdir -p $dir; cd $dir; tar -xzf -; if [ \"\$(id -u)\" = 0 ]; then as=; else as='sudo -n'; fi; \$as ./netem $(quoted "$@" --self "$node" --cluster cluster)"
    {
        # Send all files in one stream, so that only one ssh connection is needed.
        tar -C "$netem_home" -czf - netem lib profiles.tsv regions.tsv -C "$scratch" cluster "${extra_files[@]}" |
            ssh -o BatchMode=yes -o ConnectTimeout=10 "${ssh_of[$node]}" "$command"
    } 2>&1 | sed "s/^/$node: /"
}

# on_all_hosts ARGUMENT...: runs netem on all hosts in parallel. Fails if it fails on any host.
on_all_hosts() {
    local node pids=() failures=()
    scratch=$(mktemp -d)
    extra_files=()
    printf '%s\n' "$cluster_text" >"$scratch/cluster"
    if [ "$subcommand" = run ]; then
        cp -- "$2" "$scratch/scenario"
        extra_files=(scenario)
        set -- run scenario "${@:3}"
    fi
    for node in "${nodes[@]}"; do
        if [ -n "${ssh_of[$node]-}" ]; then
            on_host "$node" "$@" &
            pids+=("$node $!")
        fi
    done
    for node in "${pids[@]}"; do
        wait "${node#* }" || failures+=("${node% *}")
    done
    rm -rf "$scratch"
    [ "${#pids[@]}" -gt 0 ] || { fail "no node in the cluster file has ssh=TARGET"; return; }
    [ "${#failures[@]}" = 0 ] || fail "failed on ${failures[*]}"
}
