# shellcheck shell=bash
# The desired state of this host's links. It is loaded before each subcommand, and saved after a successful change.

# The text of the cluster file, and the direction to shape: out, in or both.
cluster_text=
shape_direction=
# Set if the cluster file, node name, direction and device are the same as in the saved state.
same_layout=

# The netem parameters for the traffic to and from each peer, and the set of cuts. A cut has the key `FROM TO`, and
# drops all packets from node FROM to node TO.
declare -A out_specs=()
declare -A in_specs=()
declare -A cuts=()
# The state as loaded: `out PEER` and `in PEER` map to netem parameters, and `cut FROM TO` maps to 1.
declare -A saved=()
saved_self=
saved_direction=
saved_device=

# state_read: loads the saved state, and initializes the desired state from it.
state_read() {
    local kind first rest
    saved=() out_specs=() in_specs=() cuts=()
    saved_self='' saved_direction='' saved_device=''
    [ -r "$state_dir/notes" ] || return 0
    while read -r kind first rest; do
        case $kind in
            self) saved_self=$first ;;
            way) saved_direction=$first ;;
            device) saved_device=$first ;;
            out) saved["out $first"]=$rest out_specs[$first]=$rest ;;
            in) saved["in $first"]=$rest in_specs[$first]=$rest ;;
            cut) saved["cut $first $rest"]=1 cuts["$first $rest"]=1 ;;
        esac
    done <"$state_dir/notes"
}

# state_text: prints the desired state in the format of the state file.
state_text() {
    local name pair
    printf 'self %s\nway %s\ndevice %s\n' "$self" "$shape_direction" "$device_option"
    for name in "${nodes[@]}"; do
        if [ -n "${out_specs[$name]-}" ]; then printf 'out %s %s\n' "$name" "${out_specs[$name]}"; fi
        if [ -n "${in_specs[$name]-}" ]; then printf 'in %s %s\n' "$name" "${in_specs[$name]}"; fi
    done
    for pair in "${!cuts[@]}"; do printf 'cut %s\n' "$pair"; done | sort
}

state_write() {
    state_text >"$state_dir/notes.new"
    # Save the text that was read instead of copying the cluster file, which may be a pipe that can be read only once.
    printf '%s\n' "$cluster_text" >"$state_dir/cluster.new"
    mv "$state_dir/cluster.new" "$state_dir/cluster"
    mv "$state_dir/notes.new" "$state_dir/notes"
}

# state_begin: records the devices that a plan may touch, so that a partial change can be cleaned up.
state_begin() { printf '%s\n' "${devices[@]}" >"$state_dir/arrival"; }

state_remove() { rm -f "$state_dir/arrival" "$state_dir/notes" "$state_dir/cluster" "$state_dir/undo"; }
