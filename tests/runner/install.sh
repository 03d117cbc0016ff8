# shellcheck shell=bash
# Installs the requirements of the tests. System packages come from apt-get, and everything else goes into `$tools`.

tools=$target/test-tools
export PATH="$tools/python/bin:$PATH:$tools/cargo-deny/bin:$tools/prometheus/usr/bin:$tools/valkey/bin:/usr/sbin" NODE_PATH="$tools/node_modules"

as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif command -v sudo >/dev/null; then
        sudo -- "$@"
    else
        printf 'neither root nor sudo: as root, run %s\n' "$*" >&2
        return 1
    fi
}

is_installed() {
    case $1 in
        build-essential) command -v cc ;;
        iproute2) command -v ip ;;
        nftables) command -v nft ;;
        python3-venv) python3 -c 'import ensurepip, venv' ;;
        xz-utils) command -v xz ;;
        *) command -v "$1" ;;
    esac >/dev/null 2>&1
}

# install_packages PACKAGE...: installs those Debian packages that are missing. If that is impossible, the run continues,
# and the tests that need a package report that they were skipped.
install_packages() {
    local package missing=()
    for package in "$@"; do
        is_installed "$package" || missing+=("$package")
    done
    if [ ${#missing[@]} = 0 ]; then return; fi
    if ! command -v apt-get >/dev/null || ! as_root apt-get update -qq; then
        skip "the installation of ${missing[*]}, which needs apt-get and root or sudo"
        return
    fi
    for package in "${missing[@]}"; do
        # RUNLEVEL=1 keeps a package from starting its service.
        as_root env DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 apt-get install -y -qq --no-install-recommends "$package" >/dev/null ||
            skip "the installation of $package, which failed"
    done
}

pip_install() {
    install_packages python3-venv
    [ -x "$tools/python/bin/pip" ] || python3 -m venv "$tools/python"
    "$tools/python/bin/pip" install --quiet --disable-pip-version-check "$@"
}

# Installs cargo-deny. A prebuilt package saves several minutes of compilation.
install_cargo_deny() {
    local version=0.19
    if is_installed cargo-deny; then return; fi
    if command -v micromamba >/dev/null &&
        micromamba create --quiet --yes --prefix "$tools/cargo-deny" --channel conda-forge "cargo-deny=$version"; then
        return
    fi
    cargo install --locked --quiet --root "$tools/cargo-deny" --version "^$version" cargo-deny
}

# Installs Valkey. Older distributions have no package for it.
install_valkey() {
    if is_installed valkey-server || ! command -v micromamba >/dev/null; then return; fi
    micromamba create --quiet --yes --prefix "$tools/valkey" --channel conda-forge valkey-server=9
}

# Unpacks promtool. Installing its package would also set up a Prometheus server.
install_promtool() (
    if is_installed promtool || ! command -v apt-get >/dev/null; then return; fi
    mkdir -p "$tools/prometheus"
    cd "$tools/prometheus" || return
    # Newer distributions have a separate package for it.
    if apt-get download -qq promtool 2>/dev/null || apt-get download -qq prometheus; then
        dpkg-deb --extract ./*.deb .
        rm ./*.deb
    fi
)

# install_for PART: installs the requirements of a part.
install_for() {
    install_packages build-essential
    case $1 in
        unit) install_packages redis-server openssl ;;
        data | upgrade) install_packages redis-server xz-utils ;;
        cluster)
            install_packages redis-server
            if [ "$suite" != everyday ]; then
                install_packages haproxy iproute2 nftables python3
                install_promtool
                install_valkey
            fi
            ;;
        clients)
            install_packages redis-server npm
            pip_install 'redis>=6,<9' 'limits>=5,<6' 'django-redis>=6,<8'
            npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$tools" \
                ioredis@6 redis@5 redlock@4 rate-limiter-flexible@11
            ;;
        browser) install_packages chromium redis-server ;;
        netem) install_packages redis-server iproute2 nftables python3 ;;
        containers)
            install_packages redis-server iproute2 nftables
            pip_install --requirement tests/containers/requirements.txt
            ;;
        lints)
            install_packages shellcheck
            install_cargo_deny
            pip_install --requirement benches/report/requirements.txt ruff==0.17.8 mypy==2.5.0
            ;;
    esac
}
