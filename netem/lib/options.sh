# shellcheck shell=bash
# Parses the command line.

subcommand=
arguments=()
cluster_file='' self_option='' for_ms='' direction_option='' device_option='' to_set='' start_at='' dry_run='' by_ssh=''

# parse_options ARGUMENT...: sets the option variables, and collects the other arguments in `arguments`.
parse_options() {
    while [ $# -gt 0 ]; do
        case $1 in
            --dry-run) dry_run=1 ;;
            --ssh) by_ssh=1 ;;
            -h | --help) subcommand=help ;;
            --cluster | --self | --for | --direction | --device | --to | --start)
                [ $# -gt 1 ] || { usage_error "$1 needs a value"; return; }
                set_option "$1" "$2" || return
                shift
                ;;
            --*=*) set_option "${1%%=*}" "${1#*=}" || return ;;
            -*) usage_error "unknown option '$1': see netem --help"; return ;;
            *) arguments+=("$1") ;;
        esac
        shift
    done
}

set_option() {
    [ -n "$2" ] || { usage_error "$1 needs a value"; return; }
    case $1 in
        --cluster) cluster_file=$2 ;;
        --self) self_option=$2 ;;
        --for) for_ms=$(duration_ms "$2") || return ;;
        --direction)
            direction_option=$2
            [[ $2 =~ ^(out|in|both)$ ]] || usage_error "--direction must be out, in or both, not '$2'"
            ;;
        --device) device_option=$2 ;;
        --to) to_set=$2 ;;
        --start) start_at=$2 ;;
        *) usage_error "unknown option '$1': see netem --help" ;;
    esac
}
