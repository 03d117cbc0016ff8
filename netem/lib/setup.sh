# shellcheck shell=bash
# Combines the options, the saved state and the cluster file to determine the role of this host.

# resolve_names TEXT: prints the rows of a cluster file, with the addresses of each host in place of its name.
resolve_names() {
    local line name host options found peer='' index lines=()
    local -A own=()
    while IFS= read -r line; do
        read -r name host options <<<"$line"
        if [[ $host =~ ^[[:alnum:]_][[:alnum:]_.-]*$ && ! $host =~ ^[0-9.]*$ ]]; then
            found=$(getent ahosts "$host") || { usage_error "failed to resolve '$host', the host of $name"; return; }
            host=$(awk '$1 !~ /^(127\.|::1$|fe80:)/ { print $1 }' <<<"$found" | sort -u | paste -sd, -)
            if [ -z "$host" ]; then own[${#lines[@]}]=$name; fi
            line="$name $host $options"
        fi
        peer=${peer:-${host%%,*}}
        lines+=("$line")
    done <<<"$1"

    # Many hosts map their own name to a loopback address. Their peers see the source address of the route instead.
    for index in "${!own[@]}"; do
        name=${own[$index]}
        if ! is_address "$peer" || [[ ! $(ip -o route get "$peer") =~ \ src\ ([^ ]+) ]]; then
            usage_error "the host of $name has only a loopback address: write its IP address instead"
            return
        fi
        lines[index]="$name ${BASH_REMATCH[1]}${lines[index]#"$name "}"
    done
    printf '%s\n' "${lines[@]}"
}

# Finds and reads the cluster file. Keeps its text in `cluster_text`, for comparison with the saved copy.
find_cluster() {
    local file=${cluster_file:-${NETEM_CLUSTER-}}
    if [ -z "$file" ]; then
        if [ -r "$state_dir/cluster" ]; then file=$state_dir/cluster; else file=cluster; fi
        [ -r "$file" ] || { usage_error "no cluster file found: pass --cluster FILE (see cluster.example)"; return; }
    fi
    # `dynamomini init` writes the cluster file into its directory.
    if [ -d "$file" ]; then file=$file/hosts; fi
    cluster_text=$(rows "$file") || return
    cluster_text=$(resolve_names "$cluster_text") || return
    cluster_read <(printf '%s\n' "$cluster_text") "$file"
}

# Determines this host's node name, direction and devices. Sets `same_layout` if they and the cluster file are unchanged
# since the state was saved.
find_host() {
    self=$self_option
    if [ -z "$self" ] && [ -n "${addresses_of[${saved_self:-none}]-}" ]; then self=$saved_self; fi
    shape_direction=${direction_option:-${saved_direction:-out}}
    device_option=${device_option:-$saved_device}
    if [ -z "$self" ]; then self=$(find_self) || return; fi
    [ -n "${addresses_of[$self]-}" ] || { usage_error "unknown node '$self'; the nodes are ${nodes[*]}"; return; }
    same_layout=
    if [ "$self $shape_direction $device_option" = "$saved_self $saved_direction $saved_device" ] && [ "$cluster_text" = "$(cat "$state_dir/cluster" 2>/dev/null)" ]; then
        same_layout=1
    elif [ "$shape_direction" != "$saved_direction" ]; then
        # Drop the impairments of the direction that is no longer shaped.
        if [ "$shape_direction" = in ]; then out_specs=(); elif [ "$shape_direction" = out ]; then in_specs=(); fi
    fi
    backend=$(cut_backend) || return
    find_devices
}
