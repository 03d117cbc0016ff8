# shellcheck shell=bash
# Inspects this host: its node name, its devices, and whether this tool created their qdiscs. Does not modify the host.

# The names of the kernel objects that this tool creates. They identify the objects even if the saved state is lost.
root_handle=d1a0
ifb_device=dmnetem0
# The number of a class that several peers share. No node has this number.
shared_number=ff
nft_table=dynamomini_netem
# Priorities of netem's ingress filters for cuts and for shaping, by address family.
declare -A cut_pref=([4]=7401 [6]=7402)
declare -A shape_pref=([4]=7403 [6]=7404)

# This host's node name, and the backend that `cut_backend` selected.
self=
backend=

# `devices` lists the network devices that lead to peers. `peers_at` maps each device to the peers behind it, and
# `addresses_at` maps `DEVICE PEER` to the peer's addresses. All peers are also listed under the ifb device, which
# shapes incoming traffic.
devices=()
declare -A peers_at=()
declare -A addresses_at=()

# Cached output of `tc qdisc show`, by device.
declare -A qdiscs_of=()

# Set when the plan (see plan.sh) starts by removing all qdiscs, devices and tables that this tool created. The rest of
# the plan must then be computed as if those objects did not exist.
assume_clear=

# The directory for the saved state. Like qdiscs and nftables tables, it does not survive a reboot.
state_dir=${NETEM_STATE:-/run/dynamomini-netem}

# find_self: prints the cluster node that has one of this host's addresses.
find_self() {
    local name address found=() own
    own=$(ip -o addr show | awk '{ sub("/.*", "", $4); print $4 }')
    for name in "${nodes[@]}"; do
        for address in ${addresses_of[$name]}; do
            if [[ $'\n'$own$'\n' == *$'\n'"$address"$'\n'* ]]; then
                found+=("$name")
                break
            fi
        done
    done
    case ${#found[@]} in
        1) printf '%s\n' "${found[0]}" ;;
        0) fail "no node in the cluster file has an address of this host: specify the node with --self" ;;
        *) fail "this host has addresses of several nodes (${found[*]}): choose one with --self" ;;
    esac
}

# device_to ADDRESS: sets `device` to the device that routes to ADDRESS, or to nothing if there is no route.
device_to() {
    local route
    device=
    route=$(ip -o route get "$1" 2>/dev/null) || return 0
    if [[ $route == local* ]]; then
        device=lo
    elif [[ $route =~ \ dev\ ([^ ]+) ]]; then
        device=${BASH_REMATCH[1]}
    fi
}

# add_route PEER ADDRESS DEVICE: records that a peer's address is reached through DEVICE.
add_route() {
    local at
    if [ -z "${peers_at[$3]-}" ]; then devices+=("$3"); fi
    for at in "$3" "$ifb_device"; do
        if [[ " ${peers_at[$at]-} " != *" $1 "* ]]; then peers_at[$at]="${peers_at[$at]-} $1"; fi
        addresses_at["$at $1"]="${addresses_at["$at $1"]-} $2"
    done
}

# find_devices: finds the device for every peer address.
find_devices() {
    local name address device
    devices=() peers_at=() addresses_at=()
    for name in "${nodes[@]}"; do
        if [ "$name" = "$self" ]; then continue; fi
        for address in ${addresses_of[$name]}; do
            device=$device_option
            if [ -z "$device" ]; then device_to "$address"; fi
            case $device in
                '') printf 'netem: note: no route to %s of %s; skipping that address\n' "$address" "$name" >&2 ;;
                lo)
                    fail "$address of $name is an address of this host, which is $self: check the cluster file"
                    return
                    ;;
                *) add_route "$name" "$address" "$device" ;;
            esac
        done
    done
    [ "${#devices[@]}" -gt 0 ] || fail "no route to any other node"
}

# load_qdiscs DEVICE: sets `qdiscs` to the device's qdisc listing.
load_qdiscs() {
    if [ -z "${qdiscs_of[$1]+set}" ]; then qdiscs_of[$1]=$(tc qdisc show dev "$1"); fi
    qdiscs=${qdiscs_of[$1]}
}

# root_kind DEVICE: sets `kind` to the owner of the root qdisc: ours, foreign, default (the kernel's) or none.
root_kind() {
    local qdiscs
    load_qdiscs "$1"
    kind=none
    if [[ $qdiscs =~ qdisc\ ([a-z0-9_]+)\ ([0-9a-f]+:)\ (dev\ [^ ]+\ )?root ]]; then
        case "${BASH_REMATCH[1]} ${BASH_REMATCH[2]}" in
            "htb $root_handle:") kind=ours ;;
            *" 0:") kind=default ;;
            *) kind="foreign ${BASH_REMATCH[1]} ${BASH_REMATCH[2]}" ;;
        esac
    fi
    if [ "$kind" = ours ] && [ -n "$assume_clear" ]; then kind=none; fi
}

# ingress_kind DEVICE: sets `kind` to the owner of the ingress qdisc: ours, foreign or none.
ingress_kind() {
    local qdiscs prefs
    load_qdiscs "$1"
    kind=none
    if [[ $qdiscs == *"qdisc ingress "* ]]; then
        prefs=$(tc filter show dev "$1" parent ffff: | sed -n 's/.* pref \([0-9]*\) .*/\1/p' | sort -u)
        if [ -z "$prefs" ]; then
            kind=foreign
            # An ingress qdisc without filters may be left over from a plan that failed just after creating it. The
            # `arrival` file lists the devices that this tool has begun to change.
            if grep -qsx "$1" "$state_dir/arrival"; then kind=ours; fi
        elif grep -qvE '^740[1-4]$' <<<"$prefs"; then
            kind=foreign
        else
            kind=ours
        fi
    elif [[ $qdiscs == *"qdisc clsact "* ]]; then
        # Replacing a clsact qdisc would also remove its egress filters.
        kind=foreign
    fi
    if [ "$kind" = ours ] && [ -n "$assume_clear" ]; then kind=none; fi
}

has_ifb() { ip -o link show dev "$ifb_device" >/dev/null 2>&1; }

# cut_backend: prints the tool that drops packets for cuts: nft, or tc if nftables is unavailable.
cut_backend() {
    case ${NETEM_CUT-} in
        nft | tc) printf '%s\n' "$NETEM_CUT" ;;
        '') if nft list tables inet >/dev/null 2>&1; then printf 'nft\n'; else printf 'tc\n'; fi ;;
        *) usage_error "NETEM_CUT must be nft or tc, not '$NETEM_CUT'" ;;
    esac
}

has_nft_table() { nft list table inet "$nft_table" >/dev/null 2>&1; }

# all_devices: prints every device except netem's ifb device.
all_devices() {
    ip -o link show | sed -n -e "/^[0-9]*: ${ifb_device}[:@]/d" -e 's/^[0-9]*: \([^:@]*\)[:@].*/\1/p'
}
