# shellcheck shell=bash
# Runs the steps of tests/run, keeps their output in `$logs`, and prints the summary.

# The process group of each background job, by name.
declare -A background=()

# skip REASON: reports that a check did not run. Tests print the same marker.
skip() {
    printf '######## SKIPPED: %s\n' "$1" >&2
}

# step NAME COMMAND...: runs a command and records its result. Leaves the exit status in `step_status`.
step() {
    local name=$1 start=$SECONDS
    shift
    printf '\n== %s\n' "$name"
    # Using the command as a condition would disable errexit inside shell functions.
    set +e
    (
        set -e
        "$@"
    ) 2>&1 | tee "$logs/$name.log"
    step_status=${PIPESTATUS[0]}
    set -e
    printf '%d\t%d\t%s\n' "$step_status" $((SECONDS - start)) "$name" >>"$logs/steps.tsv"
}

# start_job NAME COMMAND...: runs steps in the background at the lowest priority, on the cores that other tests leave idle.
start_job() {
    printf '\n== %s: running in the background, with output in %s\n' "$1" "$logs/$1.out"
    # Job control gives the job its own process group, through which `stop_jobs` reaches all of its processes.
    set -m
    (
        renice -n 19 -p "$BASHPID" >/dev/null
        "${@:2}"
    ) </dev/null >"$logs/$1.out" 2>&1 &
    set +m
    background[$1]=$!
}

# Waits for the background jobs, and prints their output.
finish_jobs() {
    local name status
    for name in "${!background[@]}"; do
        printf '\n== waiting for %s\n' "$name"
        status=0
        wait "${background[$name]}" || status=$?
        unset "background[$name]"
        cat "$logs/$name.out"
        # A job records the failures of its steps itself, so it fails only if it was cut short.
        if [ "$status" != 0 ]; then step "$name ended early with status $status" false; fi
    done
}

stop_jobs() {
    local group
    for group in "${background[@]}"; do
        kill -- "-$group" 2>/dev/null || true
    done
}

# Prints each skipped check with the name of its step.
skips() (
    cd "$logs" || return
    { grep --text --with-filename --only-matching 'SKIPPED: .*' -- *.log || true; } |
        sed -e 's/\.log:SKIPPED:/:/' -e 's/ #*$//' | sort -u
)

# Fails if a check was skipped for a reason that expected-skips does not list.
skips_are_expected() {
    local unexpected
    unexpected=$(skips | grep --invert-match --fixed-strings --file <(grep '^[^#]' tests/runner/expected-skips) || true)
    if [ -n "$unexpected" ]; then
        awk '{ print "error: unexpected skip in " $0 }' <<<"$unexpected"
        return 1
    fi
}

# failure_excerpt LOG: prints the failed tests with their panic messages, or else the end of the log.
failure_excerpt() {
    grep --text --max-count=30 -E 'FAILED|^error' "$1" || tail -n 5 "$1"
    grep --text --max-count=5 --after-context=4 ' panicked at ' "$1" || true
}

# Prints the times, the skipped checks and the failures. Fails if a step has failed.
summarize() {
    local name skipped failures
    printf '\n== summary\n'
    awk -F'\t' '$1 || $2 { printf "%6d s  %s%s\n", $2, $3, $1 ? " (FAILED)" : "" }' "$logs/steps.tsv"

    sed -nE 's/^test ([^ ]+) .*<([0-9.]+)s>$/\2\t\1/p' "$logs"/*.log | LC_ALL=C sort -rn >"$logs/times.tsv"
    if [ -s "$logs/times.tsv" ]; then
        printf '\nslowest tests (all are in %s):\n' "$logs/times.tsv"
        awk -F'\t' 'NR <= 10 { printf "%6d s  %s\n", $1, $2 }' "$logs/times.tsv"
    fi

    mapfile -t skipped < <(skips)
    if [ ${#skipped[@]} != 0 ]; then
        printf '\nskipped:\n'
        printf '    %s\n' "${skipped[@]}"
    fi

    mapfile -t failures < <(awk -F'\t' '$1 { print $3 }' "$logs/steps.tsv")
    for name in "${failures[@]}"; do
        printf '\nFAILED: %s (see %s)\n' "$name" "$logs/$name.log"
        failure_excerpt "$logs/$name.log" | cut -c -300 | sed 's/^/    /'
    done
    printf '\n%d of %d steps passed in %d s; skipped checks: %d\n' \
        "$(grep -c '^0' "$logs/steps.tsv")" "$(wc -l <"$logs/steps.tsv")" "$SECONDS" ${#skipped[@]}
    [ ${#failures[@]} = 0 ]
}
