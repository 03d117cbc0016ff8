# shellcheck shell=bash
# Parses netem parameters, profiles and regions. Does not modify the host. netem/README.md describes the syntax, and
# netem/test/words.tsv has examples.
#
# On invalid input, a function prints an explanation to standard error and returns 2.

tables_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
profiles_file=${NETEM_PROFILES:-$tables_dir/profiles.tsv}
regions_file=${NETEM_REGIONS:-$tables_dir/regions.tsv}

# The rate of the tbf qdisc that splits large sends into datagrams. Every link has such a qdisc, so no link can be
# faster.
rate_max_bit=1000000000

is_percent() { [[ $1 =~ ^([0-9]{1,2}(\.[0-9]+)?|100(\.0+)?)%$ ]]; }
is_zero() { [[ $1 =~ ^0+(\.0+)?% ]]; }
is_time() { [[ $1 =~ ^[0-9]{1,7}(\.[0-9]+)?(s|ms|us)$ ]]; }
is_rate() { [[ $1 =~ ^[0-9]{1,10}(\.[0-9]+)?(bit|kbit|mbit|gbit)$ ]]; }

# rate_bits RATE: sets `bits` to the rate in bits per second. It avoids awk, because a process per link would be slow.
rate_bits() {
    local whole part unit=${1##*[0-9.]} scale
    whole=${1%%[a-z]*}
    case $whole in
        *.*) part=${whole#*.}000 ;;
        *) part=000 ;;
    esac
    case $unit in
        bit) scale=1 ;;
        kbit) scale=1000 ;;
        mbit) scale=1000000 ;;
        gbit) scale=1000000000 ;;
    esac
    bits=$(((10#${whole%%.*} * 1000 + 10#${part:0:3}) * scale / 1000))
}

# take_numbers CHECK MAX ARGUMENT...: sets `taken` to the leading arguments that pass CHECK, up to MAX of them.
take_numbers() {
    local check=$1 max=$2
    shift 2
    taken=()
    while [ "${#taken[@]}" -lt "$max" ] && [ $# -gt 0 ] && "$check" "$1"; do
        taken+=("$1")
        shift
    done
}


# Each parse_* function receives the arguments that follow a parameter's name, and sets the array `taken` to the
# arguments that it consumed. By default, the parameter is passed to tc as its name followed by `taken`. To pass
# something else to tc, or nothing at all, the function sets the array `kept` to the words to pass.

parse_delay() {
    take_numbers is_time 2 "$@"
    [ "${#taken[@]}" -gt 0 ] || { usage_error "delay takes a time with a unit, such as 'delay 40ms' or 'delay 40ms 5ms', not '${1-}'"; return; }
    local times=("${taken[@]}")
    shift "${#times[@]}"
    if [ $# -gt 0 ] && is_percent "$1"; then
        [ "${#times[@]}" = 2 ] || { usage_error "a correlation ($1) needs a jitter before it: delay ${times[0]} 5ms $1"; return; }
        taken=("${times[@]}" "$1")
    else
        taken=("${times[@]}")
    fi
}

parse_loss() {
    local model=() max=1
    case ${1-} in
        random) shift; model=(random) ;;
        gemodel) shift; model=(gemodel); max=4 ;;
        state | ecn) usage_error "'loss $1' is not supported: use loss PERCENT or loss gemodel P [R [1-H [1-K]]]"; return ;;
    esac
    take_numbers is_percent "$max" "$@"
    [ "${#taken[@]}" -gt 0 ] || { usage_error "loss takes a percentage such as 'loss 1%', not '${1-}'"; return; }
    shift "${#taken[@]}"
    if [ "$max" = 1 ] && [ $# -gt 0 ] && is_percent "$1"; then
        usage_error "correlated loss ('${taken[0]} $1') drops far fewer packets than it states (20% 75% drops 0.08%): for bursts, use loss gemodel 1% 20%"
        return
    fi
    # Old versions of tc reject a loss of 0%.
    if [ "$max" = 1 ] && is_zero "${taken[0]}"; then
        kept=()
    else
        kept=(loss "${model[@]}" "${taken[@]}")
    fi
    taken=("${model[@]}" "${taken[@]}")
}

# Parses `duplicate` and `corrupt`, which take one percentage.
parse_probability() {
    local word=$1
    shift
    take_numbers is_percent 1 "$@"
    [ "${#taken[@]}" = 1 ] || { usage_error "$word takes a percentage such as '$word 1%', not '${1-}'"; return; }
    if [ $# -gt 1 ] && is_percent "$2"; then
        usage_error "a correlation ($word $1 $2) makes $word far rarer than it states: omit $2"
        return
    fi
    if is_zero "$1"; then kept=(); else kept=("$word" "$1"); fi
}

parse_reorder() {
    take_numbers is_percent 2 "$@"
    [ "${#taken[@]}" -gt 0 ] || { usage_error "reorder takes a percentage such as 'reorder 25% 50%', not '${1-}'"; return; }
    shift "${#taken[@]}"
    if [ "${1-}" = gap ]; then
        [[ ${2-} =~ ^[1-9][0-9]{0,6}$ ]] || { usage_error "gap takes a number of packets, not '${2-}'"; return; }
        taken+=(gap "$2")
    fi
}

parse_rate() {
    taken=("${1-}")
    is_rate "${1-}" || { usage_error "rate takes bits per second such as 20mbit (bit, kbit, mbit, gbit), not '${1-}'"; return; }
    local bits
    rate_bits "$1"
    if [ "$bits" -lt 1000 ] || [ "$bits" -gt "$rate_max_bit" ]; then usage_error "rate $1 is not between 1kbit and 1gbit"; fi
}

parse_other() {
    local word=$1
    shift
    taken=("${1-}")
    case $word in
        distribution)
            [[ ${1-} =~ ^(uniform|normal|pareto|paretonormal)$ ]] ||
                { usage_error "distribution must be uniform, normal, pareto or paretonormal, not '${1-}'"; return; }
            # Uniform is the kernel's default, and tc has no table with that name.
            if [ "$1" = uniform ]; then kept=(); fi
            ;;
        limit) [[ ${1-} =~ ^[1-9][0-9]{0,6}$ ]] || usage_error "limit takes a number of packets, not '${1-}'" ;;
        burst | codel) usage_error "'$word' works only in netem/lab" ;;
        *) usage_error "unknown netem parameter '$word': expected delay, distribution, loss, duplicate, corrupt, reorder, rate or limit (slot, ecn and seed are not supported)" ;;
    esac
}

# normalize_spec ARGUMENT...: validates netem parameters and prints them for tc, omitting those that have no effect.
normalize_spec() {
    local -A seen=()
    local word taken=() kept=() out=() jitter=
    [ $# -gt 0 ] || { usage_error "a link needs parameters, such as delay 40ms loss 1%"; return; }
    while [ $# -gt 0 ]; do
        word=$1
        shift
        [ -z "${seen[$word]-}" ] || { usage_error "'$word' is given twice"; return; }
        seen[$word]=1
        kept=(unset)
        case $word in
            delay) parse_delay "$@" || return; [ "${#taken[@]}" -lt 2 ] || jitter=1 ;;
            loss) parse_loss "$@" || return ;;
            duplicate | corrupt) parse_probability "$word" "$@" || return ;;
            reorder) parse_reorder "$@" || return ;;
            rate) parse_rate "$@" || return ;;
            *) parse_other "$word" "$@" || return ;;
        esac
        if [ "${kept[0]-}" = unset ]; then kept=("$word" "${taken[@]}"); fi
        shift "${#taken[@]}"
        out+=("${kept[@]}")
    done
    if [ -n "${seen[distribution]-}" ] && [ -z "$jitter" ]; then
        usage_error "distribution needs a jitter: delay 40ms 5ms distribution normal"
    elif [ -n "${seen[reorder]-}" ] && [ -z "${seen[delay]-}" ]; then
        usage_error "reorder needs a delay, which the reordered packets skip"
    else
        printf '%s\n' "${out[*]}"
    fi
}

profile_names() { rows "$profiles_file" | cut -f1; }

# profile_spec NAME: prints the validated netem parameters of a profile.
profile_spec() {
    local name spec _
    while IFS=$'\t' read -r name spec _; do
        if [ "$name" = "$1" ]; then
            # The parameters are meant to be split into arguments.
            # shellcheck disable=SC2086
            normalize_spec $spec
            return
        fi
    done < <(rows "$profiles_file")
    usage_error "unknown profile '$1': expected one of $(profile_names | tr '\n' ' ')"
}

# resolve_spec SPEC...: prints the netem parameters for SPEC, which is `profile NAME`, just the NAME of a profile, or a
# list of netem parameters. Prints nothing if SPEC is `none`.
resolve_spec() {
    case ${1-} in
        none)
            [ $# = 1 ] || { usage_error "none takes no arguments"; return; }
            ;;
        profile)
            [ $# = 2 ] || { usage_error "profile takes one name: $(profile_names | tr '\n' ' ')"; return; }
            profile_spec "$2"
            ;;
        delay | distribution | loss | duplicate | corrupt | reorder | rate | limit | '') normalize_spec "$@" ;;
        *)
            [ $# = 1 ] || { normalize_spec "$@"; return; }
            profile_spec "$1"
            ;;
    esac
}

# region_spec A B: prints the netem parameters for the direction from region A to region B.
region_spec() {
    rows "$regions_file" | awk -F'\t' -v from="$1" -v to="$2" '
        NR == 1 { for (i = 2; i <= NF; i++) if ($i == to) column = i; next }
        $1 == from { found = 1; if (column) printf "delay %sms limit 20000\n", $column / 2 }
        END { exit !(found && column) }' || usage_error "no round-trip time is known from region '$1' to region '$2': see $regions_file"
}
