# shellcheck shell=bash
# The static checks: format, lints, types, documentation and dependencies.

# Checks that the client library does not depend on crates that only the server and the command line need.
client_is_light() {
    local tree heavy
    tree=$(cargo tree --locked --package dynamomini --no-default-features --features client --edges normal --prefix none)
    heavy=$(grep -E '^(dynamomini-collections|redis|fjall|rcgen|clap|tracing-subscriber|hyper|prometheus|procfs) ' <<<"$tree" || true)
    if [ -n "$heavy" ]; then
        printf 'the client library depends on:\n%s\n' "$heavy" >&2
        return 1
    fi
    printf '%d third-party packages\n' "$(grep -v '^dynamomini' <<<"${tree// (\*)/}" | sort -u | wc -l)"
}

# Stable rustfmt ignores the import formatting options in rustfmt.toml, but accepts them on the command line. The
# examples of the previous release must not change, so they are not checked.
check_format() {
    cargo fmt --check
    rustfmt --edition 2024 --check --config imports_granularity=Module,group_imports=StdExternalCrate \
        src/{lib,main}.rs src/*/lib.rs tests/*/main.rs netem/*/main.rs benches/*.rs benches/*/main.rs examples/*.rs
}

# Checks each script together with the files that it sources.
scripts_are_clean() {
    if ! command -v shellcheck >/dev/null; then
        skip 'the script checks, because shellcheck is not installed'
        return
    fi
    shellcheck --external-sources --source-path=SCRIPTDIR --check-sourced netem/netem tests/run
    shellcheck --external-sources --source-path=SCRIPTDIR \
        .ci/run benches/{report/{run,python},rehearsal/run,screenshots} tests/compat/released tests/resp/{session.sh,suite} netem/test/{all,vocabulary,dry-runs,hosts,kernel,lab-kernel} \
        tests/containers/run deploy/{deb,check,install,install-archives,kubernetes/restart} deploy/debian/* netem/lab netem/test/fakes/* netem/test/uml/guest-{hello,links,cluster,lab,unit}
}

# Lints and type-checks the Python program in a directory.
python_is_clean() {
    local directory=$1
    ruff format --no-cache --line-length 120 --check "$directory"
    ruff check --no-cache --line-length 120 "$directory"
    mypy --strict --cache-dir "$tools/mypy/$directory" "$directory"/*.py
}

quick_lints() {
    step 'format' check_format
    step 'scripts' scripts_are_clean
    step 'lint: everything' cargo clippy --locked --all-features --all-targets -- -D warnings
}

lints() {
    # Lint with all features first, so that the next lints find most dependencies already checked.
    quick_lints
    step 'lint: client' cargo clippy --locked --package dynamomini --no-default-features --features client --lib -- -D warnings
    step 'lint: test kit' cargo clippy --locked --package dynamomini --no-default-features --features testkit --lib -- -D warnings
    step 'lint: program' cargo clippy --locked --package dynamomini --no-default-features --features cli --lib -- -D warnings
    # `--example` enables the same dependency features as the tests do, so cargo reuses the dependencies that it has
    # checked.
    step 'documentation' env RUSTDOCFLAGS=-Dwarnings \
        cargo doc --locked --all-features --no-deps --lib --bin netlab --example quickstart
    step 'client dependencies' client_is_light
    step 'package' cargo package --workspace --locked --quiet --no-verify --allow-dirty
    # Checking advisories needs access to their database: cargo deny check advisories.
    step 'licences and bans' cargo deny --workspace --locked --log-level error check licenses bans sources
    step 'lint: benchmark report' python_is_clean benches/report
    step 'lint: rehearsal' python_is_clean benches/rehearsal
}
