# shellcheck shell=bash
# Combines the options, the saved state and the cluster file to determine the role of this host.

# Finds and reads the cluster file. Keeps its text in `cluster_text`, for comparison with the saved copy.
find_cluster() {
    local file=${cluster_file:-${NETEM_CLUSTER-}}
    if [ -z "$file" ]; then
        if [ -r "$state_dir/cluster" ]; then file=$state_dir/cluster; else file=cluster; fi
        [ -r "$file" ] || { usage_error "no cluster file found: pass --cluster FILE (see cluster.example)"; return; }
    fi
    cluster_text=$(rows "$file") || return
    cluster_read <(printf '%s\n' "$cluster_text")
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
