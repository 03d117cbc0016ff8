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

# text_of FILE: prints a file with LF line ends and without a byte order mark.
text_of() {
    if [ ! -r "$1" ] || [ -d "$1" ]; then usage_error "failed to read $1"; return; fi
    LC_ALL=C sed -e $'1s/^\xef\xbb\xbf//' -e $'s/\r$//' <"$1" | tr '\r' '\n'
}

# rows FILE: prints a file without its comments and blank lines.
rows() {
    local text
    text=$(text_of "$1") || return
    sed -e '/^[[:space:]]*#/d' -e '/^[[:space:]]*$/d' <<<"$text"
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
