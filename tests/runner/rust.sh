# shellcheck shell=bash
# Builds the Rust tests, and runs those that parts.txt assigns to a part.
#
# The test programs run without Cargo, so that they never wait for a build in the background.

# Cluster tests spend most of their time waiting, so run more tests than there are cores.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((($(nproc) * 3 + 1) / 2))}

# limited COMMAND...: runs a command with a time limit that only a hanging test reaches.
limited() (
    # The command gets its own process group, so that the limit also ends its children. Ctrl-C does not reach that group.
    set -m
    timeout --verbose --kill-after=10 75m "$@" </dev/null &
    set +m
    trap 'kill -- "-$!"' INT TERM
    wait "$!"
)

# targets_of PART...: prints the Cargo targets that hold the tests that the parts have in `$suite`.
targets_of() {
    awk -v parts=" $* " -v suite="$suite" '
        /^[a-z]/ && index(parts, " " $1 " ") && (suite == "all" || $2 == suite) && !seen[$3]++ { print $3 }
    ' tests/runner/parts.txt
}

# cargo_target_of TARGET: prints the Cargo target that holds the tests that a target of parts.txt has in `$suite`.
cargo_target_of() {
    if [ "$suite" = everyday ] && grep -qxF "name = \"$1-everyday\"" Cargo.toml; then
        printf '%s-everyday\n' "$1"
    else
        printf '%s\n' "$1"
    fi
}

# build NAME ARGUMENT...: builds test programs, and records their paths under the name of the build. All builds select the
# same packages and features, so they share their dependencies.
build() {
    limited cargo test --locked --all-features --no-run --message-format=json-render-diagnostics "${@:2}" |
        sed -nE 's/.*"name":"([^"]+)".*"executable":"([^"]+\/deps\/[^"]+)".*/\1\t\2/p' |
        sed 's/^dynamomini_//' >"$logs/$1.programs"
}

# Prints the name of every test target. The unit tests of a crate are named after its directory.
all_targets() {
    sed -n '/^\[\[test\]\]$/,/^name/s/^name = "\(.*\)"$/\1/p' Cargo.toml netem/Cargo.toml tests/model/Cargo.toml
    grep --recursive --files-with-matches --extended-regexp '^ *#\[(tokio::)?test' src | cut -d/ -f2 | sort -u
}

# build_parts PART...: builds the tests of the parts with one Cargo command.
build_parts() {
    local name is_lib_needed=false arguments=()
    # A new test target must not be left out.
    while read -r name; do
        if ! grep -qE "^[a-z]+ +[a-z]+ +${name%-everyday}\$" tests/runner/parts.txt; then
            printf 'error: tests/runner/parts.txt lacks the test target %s\n' "$name" >&2
            return 1
        fi
    done < <(all_targets)

    for name in $(targets_of "$@"); do
        # The whole simulation runs from the optimized build.
        if [[ $name == sim && $suite != everyday && " $* " == *' simulation '* ]]; then continue; fi
        if [ -d "src/$name" ]; then
            is_lib_needed=true
        elif [ "$name" = netlab ]; then
            arguments+=(--bin netlab)
        else
            arguments+=(--test "$(cargo_target_of "$name")")
        fi
    done
    if $is_lib_needed; then arguments+=(--lib); fi
    # The container tests need only the program, which Cargo builds along with any integration test.
    build debug --test tidy "${arguments[@]}"
}

# Builds the simulation and the program with our crates optimized. Unlike the profile `sim`, this reuses the dependencies of
# the other tests. `--test lab` puts netlab next to the program, where the netem scripts expect it.
build_optimized() {
    local own=profile.dev
    build optimized --test sim --test lab --target-dir "$target/optimized" --config "build.build-dir='$target'" \
        --config "$own.opt-level=1" --config "$own.debug=false" --config "$own.incremental=false" --config "$own.codegen-units=4"
}

# program_of BUILD TARGET: prints the path of a test program.
program_of() {
    awk -F'\t' -v name="$(cargo_target_of "$2")" '$1 == name { print $2 }' "$logs/$1.programs"
}

# select_tests PART TARGET: reads the output of a test program's `--list`, and prints the tests of the part that belong to
# `$suite`. Fails if a row of parts.txt should match a test of this program, but matches none.
select_tests() {
    awk -v part="$1" -v target="$2" -v suite="$suite" '
        NR == FNR {
            if (/^[a-z]/ && $3 == target) {
                prefix[++rows] = $4
                is_selected[rows] = $1 == part && (suite == "all" || $2 == suite)
                is_expected[rows] = suite != "everyday" || $2 == suite
            }
            next
        }
        sub(/: test$/, "") {
            row = 1
            while (substr($0, 1, length(prefix[row])) != prefix[row]) row++
            is_used[row] = 1
            if (is_selected[row]) print
        }
        END {
            for (row = 1; row <= rows; row++) {
                if (is_expected[row] && !is_used[row]) {
                    print "error: tests/runner/parts.txt: no test of " target " starts with " prefix[row] >"/dev/stderr"
                    exit 1
                }
            }
        }
    ' tests/runner/parts.txt -
}

# run_target BUILD PART TARGET: runs the tests that a part has in one target.
run_target() {
    local program selected names
    program=$(program_of "$1" "$3")
    # This program is a single test, without the standard harness.
    if [ "$3" = membership ]; then
        limited "$program"
        return
    fi
    selected=$("$program" --list | select_tests "$2" "$3")
    mapfile -t names <<<"${selected:?no test was selected}"
    # Like Cargo, run each test in the directory of its package.
    case $3 in
        lab | netlab)
            cd netem || return
            export NETLAB_PREBUILT=1
            ;;
        *) if [ -d "src/$3" ]; then cd "src/$3" || return; fi ;;
    esac
    # On a stable toolchain, the harness reports times only with this variable.
    limited env RUSTC_BOOTSTRAP=1 "$program" -Zunstable-options --report-time --exact "${names[@]}"
}

# rust_tests PART [BUILD]: runs the Rust tests of a part, with one step for each target.
rust_tests() {
    local name
    for name in $(targets_of "$1"); do
        step "$1 ($name)" run_target "${2:-debug}" "$1" "$name"
    done
}
