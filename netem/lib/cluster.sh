# shellcheck shell=bash
# Parses the cluster file, node sets and network partitions. Does not modify the host.

# The node names in file order, and each node's attributes.
nodes=()
declare -A addresses_of=()
declare -A ports_of=()
declare -A region_of=()
declare -A ssh_of=()
# The node's position in the file as two hexadecimal digits, used in tc handles.
declare -A number_of=()

# is_address TEXT: succeeds if TEXT has the syntax of an IPv4 or IPv6 address.
is_address() {
    local octet
    if [[ $1 =~ ^([0-9]{1,3})\.([0-9]{1,3})\.([0-9]{1,3})\.([0-9]{1,3})$ ]]; then
        for octet in "${BASH_REMATCH[@]:1}"; do
            [ "$((10#$octet))" -le 255 ] || return 1
        done
    else
        [[ $1 =~ ^[0-9a-fA-F]{0,4}(:[0-9a-fA-F]{0,4}){2,7}$ ]] && [[ $1 != *:::* ]]
    fi
}

# family_of ADDRESS: sets `family` to 4 or 6. Setting a variable avoids a subshell per address.
family_of() { case $1 in *:*) family=6 ;; *) family=4 ;; esac }

# The protocol name, match keyword and host prefix length of each address family.
declare -A protocol_of=([4]=ip [6]=ipv6)
declare -A match_of=([4]=ip [6]=ip6)
declare -A prefix_of=([4]=32 [6]=128)

# cluster_line NAME ADDRESSES OPTION...: parses one line of the cluster file.
cluster_line() {
    local name=$1 list=${2-} address option
    [[ $name =~ ^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$ ]] || { usage_error "'$name' is not a valid node name"; return; }
    [[ ! $name =~ ^(all|rest|halves|isolate|bridge|ring|one-way)$ ]] || { usage_error "'$name' is a reserved word and cannot be a node name"; return; }
    [ -z "${addresses_of[$name]-}" ] || { usage_error "$name is listed twice"; return; }
    for address in ${list//,/ }; do
        is_address "$address" || { usage_error "'$address' of $name is not an IPv4 or IPv6 address"; return; }
    done
    [ -n "${list//,/}" ] || { usage_error "$name has no address"; return; }
    nodes+=("$name")
    printf -v "number_of[$name]" '%02x' "${#nodes[@]}"
    addresses_of[$name]=${list//,/ }
    ports_of[$name]="7400 7401"
    for option in "${@:3}"; do
        case $option in
            ports=*)
                [[ ${option#*=} =~ ^[1-9][0-9]{0,4}(,[1-9][0-9]{0,4})*$ ]] || { usage_error "ports of $name must be comma-separated numbers, not '${option#*=}'"; return; }
                ports_of[$name]=${option#*=}
                ports_of[$name]=${ports_of[$name]//,/ }
                ;;
            region=?*) region_of[$name]=${option#*=} ;;
            ssh=[!-]*) ssh_of[$name]=${option#*=} ;;
            *) usage_error "invalid option '$option' for $name: expected ports=..., region=... or ssh=..."; return ;;
        esac
    done
}

# cluster_read FILE [LABEL]: fills `nodes` and the attribute arrays. LABEL names the file in messages.
cluster_read() {
    local line fields text label=${2-$1}
    nodes=()
    addresses_of=() ports_of=() region_of=() ssh_of=() number_of=()
    text=$(rows "$1") || return
    while read -r line; do
        read -ra fields <<<"${line%%#*}"
        if [ "${#fields[@]}" = 0 ]; then continue; fi
        cluster_line "${fields[@]}" || { usage_error "in $label: $line"; return; }
    done <<<"$text"
    [ "${#nodes[@]}" -gt 1 ] || { usage_error "$label lists fewer than two nodes"; return; }
    [ "${#nodes[@]}" -le 250 ] || usage_error "$label lists more than 250 nodes"
}

# set_nodes SET: prints the nodes of a set such as `n1,n2` or `all`, one per line, in cluster order.
set_nodes() {
    local wanted=",$1," name part
    if [ "$1" = all ]; then
        printf '%s\n' "${nodes[@]}"
        return
    fi
    for part in ${1//,/ }; do
        [ -n "${addresses_of[$part]-}" ] || { usage_error "unknown node '$part'; the nodes are ${nodes[*]}"; return; }
    done
    [[ $1 =~ ^[^,]+(,[^,]+)*$ ]] || { usage_error "'$1' is not a set of nodes such as n1,n2"; return; }
    for name in "${nodes[@]}"; do
        if [[ $wanted == *",$name,"* ]]; then printf '%s\n' "$name"; fi
    done
}

# joined NAME...: prints the names separated by commas.
joined() { local IFS=,; printf '%s\n' "$*"; }

# shape_groups SHAPE [ARGUMENT...]: prints the groups of a named partition shape, one per line.
shape_groups() {
    local count=${#nodes[@]} at middle half name
    half=$(((count + 1) / 2))
    case $1 in
        halves)
            [ $# = 1 ] || { usage_error "halves takes no arguments"; return; }
            joined "${nodes[@]:0:half}"
            joined "${nodes[@]:half}"
            ;;
        isolate)
            [ $# = 2 ] || { usage_error "isolate takes one set of nodes: isolate n1"; return; }
            set_nodes "$2"
            ;;
        bridge)
            middle=${2-${nodes[count / 2]}}
            if [ $# -gt 2 ] || [ -z "${addresses_of[$middle]-}" ]; then
                usage_error "bridge takes at most one node: bridge n3"
                return
            fi
            local beside=()
            for name in "${nodes[@]}"; do
                if [ "$name" != "$middle" ]; then beside+=("$name"); fi
            done
            joined "${beside[@]:0:count/2}" "$middle"
            joined "$middle" "${beside[@]:count/2}"
            ;;
        ring)
            [ $# = 1 ] || { usage_error "ring takes no arguments"; return; }
            for ((at = 0; at < count; at++)); do
                joined "${nodes[at]}" "${nodes[(at + 1) % count]}"
            done
            ;;
    esac
}

# partition_groups ARGUMENT...: prints the groups of nodes into which a network partition splits the cluster, one per
# line. The nodes that the arguments do not mention form one additional group.
partition_groups() {
    local group names members name all
    local rest=()
    case ${1-} in
        '') usage_error "partition takes groups (n1,n2 n3,n4,n5) or a shape (halves, isolate n1, bridge n3, ring)"; return ;;
        halves | isolate | bridge | ring) members=$(shape_groups "$@") || return ;;
        *)
            members=
            for group in "$@"; do
                if [ "$group" = rest ]; then continue; fi
                names=$(set_nodes "$group") || { usage_error "partition takes groups of nodes, or halves, isolate, bridge, ring or one-way"; return; }
                members+=${names//$'\n'/,}$'\n'
            done
            ;;
    esac
    all=",$(tr '\n' ',' <<<"$members"),"
    for name in "${nodes[@]}"; do
        if [[ $all != *",$name,"* ]]; then rest+=("$name"); fi
    done
    sed '/^$/d' <<<"$members"
    if [ "${#rest[@]}" -gt 0 ]; then joined "${rest[@]}"; fi
}

# cuts_of_groups GROUP...: prints `FROM TO` for every ordered pair of nodes that share no group.
cuts_of_groups() {
    local from to group apart
    for from in "${nodes[@]}"; do
        for to in "${nodes[@]}"; do
            apart=1
            for group in "$@"; do
                if [[ ,$group, == *",$from,"* && ,$group, == *",$to,"* ]]; then apart=; fi
            done
            if [ -n "$apart" ] && [ "$from" != "$to" ]; then printf '%s %s\n' "$from" "$to"; fi
        done
    done
}

# cuts_one_way SENDERS RECEIVERS: prints `FROM TO` for every pair of a sender and a different receiver.
cuts_one_way() {
    local from to senders receivers
    [ $# = 2 ] || { usage_error "a one-way cut takes two sets: the senders and the receivers"; return; }
    senders=$(set_nodes "$1") && receivers=$(set_nodes "$2") || return
    for from in $senders; do
        for to in $receivers; do
            if [ "$from" != "$to" ]; then printf '%s %s\n' "$from" "$to"; fi
        done
    done
}

# cuts_of_partition ARGUMENT...: prints `FROM TO` for every link direction that a partition cuts.
cuts_of_partition() {
    local groups
    if [ "${1-}" = one-way ]; then
        shift
        cuts_one_way "$@"
        return
    fi
    groups=$(partition_groups "$@") || return
    # Groups contain no spaces, so word splitting is safe.
    # shellcheck disable=SC2086
    cuts_of_groups $groups
}
