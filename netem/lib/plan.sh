# shellcheck shell=bash
# Computes the plan: the commands that bring this host to the desired state. `execute_plan` runs or prints them.
#
# Each peer has its own class under an htb qdisc. There is no default class, so all other traffic, including ssh, is
# unaffected. In each class, a tbf qdisc precedes netem and splits GSO (segmentation offload) batches into single
# datagrams. Without it, netem would treat a batch as one packet, and drop ten datagrams at a time.

# The plan, one command per element. In an `nft` command, everything after the program name is passed as a single
# argument, and nft runs it as one transaction.
plan=()
add() { plan+=("$*"); }

# peer_matches PEER ADDRESS out|in: sets `matches` to the u32 selectors for a link: one for each of the peer's ports,
# and one for each of this node's ports.
peer_matches() {
    local address_field=dst peer_port=dport own_port=sport port match head family
    if [ "$3" = in ]; then address_field=src peer_port=sport own_port=dport; fi
    family_of "$2"
    match=${match_of[$family]}
    head="match $match protocol 17 0xff match $match $address_field $2/${prefix_of[$family]} match $match"
    matches=()
    for port in ${ports_of[$1]}; do matches+=("$head $peer_port $port 0xffff"); done
    for port in ${ports_of[$self]}; do matches+=("$head $own_port $port 0xffff"); done
}

# desired_spec out|in PEER: sets `spec` to the link's netem parameters.
desired_spec() { if [ "$1" = out ]; then spec=${out_specs[$2]-}; else spec=${in_specs[$2]-}; fi; }

# leaf_spec out|in PEER: like `desired_spec`, but if the link is not impaired, sets `spec` to netem parameters that have
# no effect. Unimpaired links get an htb class too, so that impairing a link later does not disturb the other links.
leaf_spec() {
    desired_spec "$1" "$2"
    if [ -z "$spec" ]; then spec='delay 0ms limit 20000'; fi
}

# any_desired out|in: succeeds if any link in this direction should be impaired.
any_desired() {
    local name spec
    for name in "${nodes[@]}"; do
        desired_spec "$1" "$name"
        if [ -n "$spec" ]; then return 0; fi
    done
    return 1
}

# any_saved out|in: succeeds if the saved state has an impaired link in this direction.
any_saved() {
    local name
    for name in "${nodes[@]}"; do
        if [ -n "${saved["$1 $name"]-}" ]; then return 0; fi
    done
    return 1
}

# plan_class DEVICE out|in NUMBER SPEC PEER...: creates a class with a netem qdisc, and the filters for its peers.
plan_class() {
    local device=$1 direction=$2 number=$3 spec=$4 name address match matches family
    add tc class add dev "$device" parent "$root_handle:" classid "$root_handle:$number" htb rate 10gbit quantum 60000
    # Use a burst of 2000 bytes. A burst of 1600 would be rounded down to less than one full Ethernet frame.
    add tc qdisc add dev "$device" parent "$root_handle:$number" handle "d2$number:" tbf rate 1gbit burst 2000 limit 10000000
    add tc qdisc add dev "$device" parent "d2$number:1" handle "d3$number:" netem "$spec"
    for name in "${@:5}"; do
        for address in ${addresses_at["$device $name"]}; do
            family_of "$address"
            peer_matches "$name" "$address" "$direction"
            for match in "${matches[@]}"; do
                add tc filter add dev "$device" parent "$root_handle:" protocol "${protocol_of[$family]}" prio $((family + 6)) u32 "$match" flowid "$root_handle:$number"
            done
        done
    done
}

# duplicates DEVICE out|in: succeeds if a link on the device should duplicate packets.
duplicates() {
    local name spec
    for name in ${peers_at[$1]}; do
        desired_spec "$2" "$name"
        if [[ $spec == *duplicate* ]]; then return 0; fi
    done
    return 1
}

# can_duplicate_per_peer: succeeds if the kernel accepts a duplicating netem qdisc next to another netem qdisc. Kernels
# with the fix for CVE-2025-38553 do not.
can_duplicate_per_peer() {
    unshare --net sh -ec 'tc qdisc add dev lo root handle 1: htb
        tc class add dev lo parent 1: classid 1:1 htb rate 1gbit quantum 60000
        tc class add dev lo parent 1: classid 1:2 htb rate 1gbit quantum 60000
        tc qdisc add dev lo parent 1:1 netem duplicate 1%
        tc qdisc add dev lo parent 1:2 netem duplicate 1%' 2>/dev/null
}

# plan_shared_class DEVICE out|in: sends all impaired links of a device through one netem qdisc. Fails if that would not
# give each link its parameters.
plan_shared_class() {
    local device=$1 direction=$2 name spec shared='' peers=()
    for name in ${peers_at[$device]}; do
        desired_spec "$direction" "$name"
        if [ -z "$spec" ]; then continue; fi
        if [ -n "$shared" ] && [[ $spec != "$shared" || $spec == *rate* ]]; then
            fail "this kernel allows 'duplicate' only in the sole netem qdisc of $device, so all impaired links there need the same parameters, without a rate. Nothing was changed"
            return
        fi
        shared=$spec
        peers+=("$name")
    done
    plan_class "$device" "$direction" "$shared_number" "$shared" "${peers[@]}"
}

# plan_tree DEVICE out|in: creates the whole qdisc tree on a device that has none.
plan_tree() {
    local device=$1 direction=$2 name spec
    add tc qdisc add dev "$device" root handle "$root_handle:" htb
    if duplicates "$device" "$direction" && ! can_duplicate_per_peer; then
        plan_shared_class "$device" "$direction"
        return
    fi
    for name in ${peers_at[$device]}; do
        leaf_spec "$direction" "$name"
        plan_class "$device" "$direction" "${number_of[$name]}" "$spec" "$name"
    done
}

# needs_new_tree DEVICE out|in: succeeds if a link changes on a device that duplicates packets before or after the change.
# The kernel may then reject a second netem qdisc, even one that replaces the first.
needs_new_tree() {
    local name spec before='' after=''
    for name in ${peers_at[$1]}; do
        desired_spec "$2" "$name"
        before+="${saved["$2 $name"]-};"
        after+="$spec;"
    done
    [[ $before != "$after" && $before$after == *duplicate* ]]
}

# plan_leaves DEVICE out|in: updates the changed links in an existing tree. Each link's netem qdisc (its leaf) is
# replaced by a new qdisc, whose handle alternates between d3NN and d4NN. If the handle stayed the same, tc would modify
# the qdisc in place, and the qdisc would keep its old rate and distribution if the new parameters omit them.
plan_leaves() {
    local device=$1 direction=$2 name number other spec qdiscs
    load_qdiscs "$device"
    for name in ${peers_at[$device]}; do
        desired_spec "$direction" "$name"
        if [ "$spec" = "${saved["$direction $name"]-}" ]; then continue; fi
        leaf_spec "$direction" "$name"
        number=${number_of[$name]}
        other=d3
        if [[ $qdiscs == *"qdisc netem d3$number:"* ]]; then other=d4; fi
        add tc qdisc replace dev "$device" parent "d2$number:1" handle "$other$number:" netem "$spec"
    done
}

# plan_shaping DEVICE out|in: creates, updates or removes a device's qdisc tree as needed.
plan_shaping() {
    local device=$1 direction=$2 kind
    root_kind "$device"
    if ! any_desired "$direction"; then
        if [ "$kind" = ours ]; then add tc qdisc del dev "$device" root; fi
    elif [[ $kind == foreign* ]]; then
        fail "$device has a root qdisc that is not netem's (${kind#foreign }): remove it first (tc qdisc del dev $device root) or pass another --device"
    elif [ "$kind" = ours ] && [ -n "$same_layout" ] && ! needs_new_tree "$device" "$direction"; then
        plan_leaves "$device" "$direction"
    else
        # The kernel does not allow replacing a root htb qdisc, so delete it first.
        if [ "$kind" = ours ]; then add tc qdisc del dev "$device" root; fi
        plan_tree "$device" "$direction"
    fi
}

# plan_ingress_filters DEVICE: adds the drop filters for cuts made with tc, and the redirects to the ifb device.
plan_ingress_filters() {
    local device=$1 name address match matches family shaped='' head
    if any_desired in; then shaped=1; fi
    for name in ${peers_at[$device]}; do
        for address in ${addresses_at["$device $name"]}; do
            family_of "$address"
            peer_matches "$name" "$address" in
            head="tc filter add dev $device parent ffff: protocol ${protocol_of[$family]} prio"
            for match in "${matches[@]}"; do
                if [ "$backend" = tc ] && [ -n "${cuts["$name $self"]-}" ]; then
                    add "$head ${cut_pref[$family]} u32 $match action drop"
                fi
                if [ -n "$shaped" ]; then
                    add "$head ${shape_pref[$family]} u32 $match action mirred egress redirect dev $ifb_device"
                fi
            done
        done
    done
}

# plan_ingress DEVICE: recreates the ingress qdisc if its filters change. While the qdisc is being recreated, incoming
# packets are not filtered for a few milliseconds.
plan_ingress() {
    local device=$1 kind wanted=
    ingress_kind "$device"
    if any_desired in || cut_by_tc "$device"; then wanted=1; fi
    if [ -n "$wanted" ] && [ "$kind" = foreign ]; then
        fail "$device has an ingress or clsact qdisc that is not netem's: remove it first (tc qdisc del dev $device ingress)"
        return
    fi
    if [ "$kind" = ours ] && [ -n "$wanted" ] && [ -z "$ingress_changed" ]; then return; fi
    if [ "$kind" = ours ]; then add tc qdisc del dev "$device" ingress; fi
    if [ -n "$wanted" ]; then
        add tc qdisc add dev "$device" handle ffff: ingress
        plan_ingress_filters "$device"
    fi
}

plan_ifb() {
    if ! any_desired in; then return 0; fi
    if [ -n "$assume_clear" ] || ! has_ifb; then
        add ip link add "$ifb_device" type ifb
        add ip link set "$ifb_device" up
        plan_tree "$ifb_device" in
    else
        plan_shaping "$ifb_device" in
    fi
}

any_cut_here() {
    local name
    for name in "${nodes[@]}"; do
        if [ -n "${cuts["$name $self"]-}" ]; then return 0; fi
    done
    return 1
}

# cut_by_tc DEVICE: succeeds if tc must drop the packets of a peer behind this device.
cut_by_tc() {
    local name
    if [ "$backend" = nft ]; then return 1; fi
    for name in ${peers_at[$1]}; do
        if [ -n "${cuts["$name $self"]-}" ]; then return 0; fi
    done
    return 1
}

# nft_rules: prints the rules that drop packets from peers that are cut off. The receiver drops the packets before any
# other processing. Dropping them at the sender would make the send call fail, which does not happen on a real network.
nft_rules() {
    local name address family ports own
    own=${ports_of[$self]// /, }
    for name in "${nodes[@]}"; do
        if [ -z "${cuts["$name $self"]-}" ]; then continue; fi
        ports=${ports_of[$name]// /, }
        for address in ${addresses_of[$name]}; do
            family_of "$address"
            printf 'add rule inet %s arrive %s saddr %s udp dport { %s } counter drop; ' "$nft_table" "${match_of[$family]}" "$address" "$own"
            printf 'add rule inet %s arrive %s saddr %s udp sport { %s } counter drop; ' "$nft_table" "${match_of[$family]}" "$address" "$ports"
        done
    done
}

plan_nft() {
    if any_cut_here; then
        add "nft add table inet $nft_table; delete table inet $nft_table; add table inet $nft_table;" \
            "add chain inet $nft_table arrive { type filter hook prerouting priority -310; policy accept; };" "$(nft_rules)"
    elif [ -z "$assume_clear" ] && has_nft_table; then
        add "nft delete table inet $nft_table"
    fi
}

# ingress_changes: succeeds if the ingress filters must be recreated. That is not necessary if only the netem
# parameters of the links have changed.
ingress_changes() {
    local name before='' after=''
    if [ -z "$same_layout" ]; then return 0; fi
    if any_saved in; then before=1; fi
    if any_desired in; then after=1; fi
    if [ "$before" != "$after" ]; then return 0; fi
    if [ "$backend" = nft ]; then return 1; fi
    for name in "${nodes[@]}"; do
        if [ "${cuts["$name $self"]-}" != "${saved["cut $name $self"]-}" ]; then return 0; fi
    done
    return 1
}

# make_plan: computes the plan for the desired state.
make_plan() {
    local device
    plan=()
    assume_clear=
    if [ -z "$same_layout" ]; then
        # The cluster file, node name, direction or device has changed, so the existing objects cannot be reused.
        plan_clear
        assume_clear=1
    fi
    ingress_changed=
    if ingress_changes; then ingress_changed=1; fi
    # Apply the cuts first, because nftables applies all of them at once, in one atomic step.
    if [ "$backend" = nft ]; then plan_nft; fi
    plan_ifb || return
    for device in "${devices[@]}"; do
        plan_shaping "$device" out || return
        plan_ingress "$device" || return
    done
    if [ -z "$assume_clear" ] && ! any_desired in && has_ifb; then add ip link del "$ifb_device"; fi
}

# plan_clear: removes only the qdiscs, ifb device and nftables table that this tool creates, without relying on the
# saved state.
plan_clear() {
    local device kind
    plan=()
    assume_clear=
    qdiscs_of=()
    for device in $(all_devices); do
        root_kind "$device"
        if [ "$kind" = ours ]; then add tc qdisc del dev "$device" root; fi
        ingress_kind "$device"
        if [ "$kind" = ours ]; then add tc qdisc del dev "$device" ingress; fi
    done
    if has_ifb; then add ip link del "$ifb_device"; fi
    if has_nft_table; then add "nft delete table inet $nft_table"; fi
}

# show_plan: prints the plan as shell commands.
show_plan() {
    local line
    [ "${#plan[@]}" -gt 0 ] || printf '# nothing to do on this host\n'
    for line in "${plan[@]}"; do
        case $line in
            nft\ *) printf "nft '%s'\n" "${line#nft }" ;;
            *) printf '%s\n' "$line" ;;
        esac
    done
}

# run_tc LINE...: runs the commands in one tc batch, which stops at the first failure. The status is returned
# explicitly, because in a trap handler a bare `return` yields the status from before the trap.
run_tc() {
    local message line=$1
    message=$(printf '%s\n' "${@#tc }" | tc -batch - 2>&1) && return 0
    if [[ $message =~ Command\ failed\ -:([0-9]+) ]]; then line=${!BASH_REMATCH[1]}; fi
    fail "command failed: $line: ${message//$'\n'/ }"
}

# execute_plan: runs the plan until a command fails, or prints it in a dry run.
execute_plan() {
    local line batch=() command message
    if [ -n "$dry_run" ]; then
        show_plan
        return
    fi
    # The final empty line flushes the last batch.
    for line in "${plan[@]}" ''; do
        if [[ $line == tc\ * ]]; then
            batch+=("$line")
            continue
        fi
        if [ "${#batch[@]}" -gt 0 ]; then run_tc "${batch[@]}" || return; fi
        batch=()
        case $line in
            '') continue ;;
            nft\ *) command=(nft "${line#nft }") ;;
            *) read -ra command <<<"$line" ;;
        esac
        message=$("${command[@]}" 2>&1) || { fail "command failed: $line: ${message:-no message}"; return; }
    done
    qdiscs_of=()
}
