# shellcheck shell=bash
# Error reporting and small helpers that the other libraries share.

# usage_error MESSAGE: reports invalid input and returns 2.
usage_error() {
    printf 'netem: %s\n' "$*" >&2
    return 2
}

# fail MESSAGE: reports a failure and returns 1.
fail() {
    printf 'netem: %s\n' "$*" >&2
    return 1
}

# rows FILE: prints a file without its comments and blank lines.
rows() {
    [ -r "$1" ] || { usage_error "failed to read $1"; return; }
    sed -e '/^[[:space:]]*#/d' -e '/^[[:space:]]*$/d' "$1"
}

# Prints the seconds since boot. Unlike the wall clock, this time never jumps.
uptime_seconds() {
    local now
    read -r now _ </proc/uptime
    printf '%s\n' "${now%.*}"
}

# Prints the milliseconds since boot, with a resolution of 10 ms.
uptime_ms() {
    local now
    read -r now _ </proc/uptime
    printf '%s\n' $((10#${now/./} * 10))
}
