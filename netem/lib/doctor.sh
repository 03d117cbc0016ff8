# shellcheck shell=bash
# `netem doctor`: reports missing prerequisites. Kernel features are tested in a temporary network namespace.

doctor_failed=0
report_ok() { printf 'ok      %s\n' "$*"; }
report_missing() {
    printf 'MISSING %s\n' "$*"
    doctor_failed=1
}

# check_kernel FEATURE HINT SCRIPT: reports whether SCRIPT succeeds in a new network namespace.
check_kernel() {
    local message
    if message=$(unshare --net bash -ec "$3" 2>&1); then
        report_ok "$1"
    else
        message=$(head -1 <<<"$message")
        report_missing "$1: ${message%.}. $2"
    fi
}

doctor_kernel() {
    local tree="tc qdisc add dev lo root handle $root_handle: htb
        tc class add dev lo parent $root_handle: classid $root_handle:01 htb rate 10gbit quantum 60000
        tc qdisc add dev lo parent $root_handle:01 handle d201: tbf rate 1gbit burst 2000 limit 10000000"
    local modules="in the kernel package on Debian, and in kernel-modules-extra on Fedora and its derivatives"
    check_kernel 'htb and tbf (shaping by peer)' "Modules sch_htb, sch_tbf: $modules" "$tree"
    check_kernel 'netem' "Module sch_netem: $modules" "$tree
        tc qdisc add dev lo parent d201:1 handle d301: netem delay 10ms loss 1% rate 1mbit"
    # The distribution tables can be tested only if netem itself is available.
    if unshare --net tc qdisc add dev lo root netem delay 10ms 2>/dev/null; then
        check_kernel 'jitter distribution tables' 'They are part of iproute2' "tc qdisc add dev lo root netem delay 10ms 1ms distribution normal"
    fi
    check_kernel 'filters by address and port' "Module cls_u32: $modules" "$tree
        tc filter add dev lo parent $root_handle: protocol ip prio 10 u32 match ip dst 10.0.0.1/32 flowid $root_handle:01"
    check_kernel 'ingress shaping (--direction in, both)' "Modules ifb, sch_ingress, act_mirred: $modules" "ip link add $ifb_device type ifb
        ip link set $ifb_device up; ip link set lo up; tc qdisc add dev lo handle ffff: ingress
        tc filter add dev lo parent ffff: protocol ip prio 7403 u32 match ip src 10.0.0.1/32 action mirred egress redirect dev $ifb_device"
    if unshare --net nft add table inet "$nft_table" 2>/dev/null; then
        report_ok 'cuts with nftables'
    else
        check_kernel 'cuts with tc (nftables is unavailable)' "Install nftables, or module act_gact" "tc qdisc add dev lo handle ffff: ingress
            tc filter add dev lo parent ffff: protocol ip prio 7401 u32 match ip src 10.0.0.1/32 action drop"
    fi
}

doctor_host() {
    local device kind mtu qdiscs
    state_read
    if ! find_cluster; then
        report_missing 'a valid cluster file'
        return
    fi
    find_host || { report_missing "this host's entry in the cluster file"; return; }
    report_ok "this host is $self; it reaches its peers through ${devices[*]}"
    for device in "${devices[@]}"; do
        root_kind "$device"
        case $kind in
            foreign*) report_missing "a free root qdisc on $device: it has ${kind#foreign }" ;;
            *) report_ok "$device has a root qdisc that can be replaced ($kind)" ;;
        esac
        load_qdiscs "$device"
        if [[ $qdiscs == *'qdisc mq '* ]]; then printf 'note    %s has several queues, which are merged into one while links are shaped\n' "$device"; fi
        ingress_kind "$device"
        if [ "$kind" = foreign ]; then report_missing "a free ingress qdisc on $device (for --direction in, both, and cuts with tc)"; fi
        mtu=$(ip -o link show dev "$device" | sed -n 's/.* mtu \([0-9]*\).*/\1/p')
        if [ "${mtu:-0}" -gt 1500 ]; then printf 'note    %s has an MTU of %s: datagrams over 1950 bytes are dropped while links are shaped (net.mtu_max)\n' "$device" "$mtu"; fi
    done
}

doctor() {
    local program
    [ "${#arguments[@]}" = 0 ] || { usage_error "doctor takes no arguments"; return; }
    for program in tc ip awk flock setsid unshare; do
        if command -v "$program" >/dev/null; then report_ok "$program"; else report_missing "$program (packages iproute2, util-linux)"; fi
    done
    if [ "$(id -u)" = 0 ]; then
        report_ok 'root'
        doctor_kernel
    else
        report_missing 'root: kernel features were not checked'
    fi
    doctor_host
    [ "$doctor_failed" = 0 ] || fail "some prerequisites are missing"
}
