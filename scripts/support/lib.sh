# Code shared by the commands in scripts/. Source it, don't run it; works from any directory.
# shellcheck shell=bash

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
venv=$root/.venv
unpacked=$venv/programs
ansible_collections=usr/lib/python3/dist-packages/ansible_collections
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin:$unpacked/bin
# Container images often set this variable, which makes each of our many processes recompile all modules.
unset PYTHONDONTWRITEBYTECODE

fail() {
    printf '%s\n' "$*" >&2
    exit 1
}

as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif command -v sudo >/dev/null; then
        sudo "$@"
    else
        fail "this needs root, and there is no sudo: $*"
    fi
}

apt_install() { # package...
    command -v apt-get >/dev/null || fail "please install with your package manager: $*"
    printf 'installing %s\n' "$*" >&2
    as_root apt-get update -qq >&2
    (
        # Debian starts the servers that it installs, unless a policy forbids it. We only need their programs.
        policy=/usr/sbin/policy-rc.d
        if [ ! -e "$policy" ]; then
            trap 'as_root rm -f "$policy"' EXIT
            printf '#!/bin/sh\nexit 101\n' | as_root tee "$policy" >/dev/null
            as_root chmod 755 "$policy"
        fi
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -o DPkg::Lock::Timeout=120 -qq -y --no-install-recommends "$@" >&2 </dev/null
    )
}

# Print the Debian packages of the missing programs, among those given or all that the tests run.
# A module is listed with its absolute path.
missing_packages() { # [program...]
    local program packages
    while read -r program packages; do
        if [[ $program = /* && -e $program ]]; then
            continue
        fi
        if [[ $# = 0 || " $* " = *" $program "* ]] && ! command -v "$program" >/dev/null; then
            tr ' ' '\n' <<<"$packages"
        fi
    done <"$root/tests/support/programs.txt"
}

# Provide missing programs without installing them, by unpacking their packages into .venv.
unpack_programs() { # program...
    local packages
    mapfile -t packages < <(missing_packages "$@")
    if [ ${#packages[@]} -gt 0 ] && command -v apt-get >/dev/null; then # otherwise tests say what they lack
        unpack "${packages[@]}"
    fi
}

# Download packages and their missing dependencies into the folder's `archives`.
# This needs no root and leaves the apt and dpkg databases unchanged.
download_packages() { # folder package...
    local folder=$1 apt
    shift
    mkdir -p "$folder"/{lists,archives}/partial
    apt=(apt-get -qq -o "Dir::State::lists=$folder/lists" -o "Dir::Cache=$folder" -o Debug::NoLocking=1)
    "${apt[@]}" update >&2
    "${apt[@]}" install --download-only --reinstall --yes --no-install-recommends "$@" >&2
}

# Unpack packages and their missing libraries.
unpack() { # package...
    local file libraries
    printf 'unpacking %s into %s\n' "$*" "$unpacked" >&2
    mkdir -p "$unpacked/bin"
    download_packages "$unpacked/apt" "$@"
    for file in "$unpacked"/apt/archives/*.deb; do
        # Move a package's /bin to the other programs, because our /bin holds the wrapper scripts below.
        dpkg-deb --fsys-tarfile "$file" | tar --extract --directory="$unpacked" --transform='s,^\./\(s\?bin/.\),./usr/\1,'
    done
    rm -r "$unpacked/apt"
    libraries=$(printf '%s:' "$unpacked"{/usr,}/lib/*-linux-gnu*)
    for file in "$unpacked"/usr/{bin,sbin}/*; do
        [ -x "$file" ] || continue
        printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$@"\n' "${libraries%:}" "$file" >"$unpacked/bin/${file##*/}"
        chmod +x "$unpacked/bin/${file##*/}"
    done
}

# Unpack the collection for ACME from Debian's ansible, whose other collections have 16,000 files.
unpack_ansible_collection() {
    local collection=$ansible_collections/community/crypto downloads=$unpacked/apt-ansible
    if [[ ! -d /$collection && ! -d $unpacked/$collection ]] &&
        command -v ansible-playbook >/dev/null && command -v apt-get >/dev/null; then
        printf 'unpacking community.crypto into %s\n' "$unpacked" >&2
        download_packages "$downloads" ansible
        dpkg-deb --fsys-tarfile "$downloads"/archives/ansible_*.deb | tar --extract --directory="$unpacked" "./$collection"
        rm -r "$downloads"
    fi
}

# Install the packages of tests/checkers into .venv, unless they are up to date or npm is missing.
install_npm_packages() {
    local manifests=$root/tests/checkers stamp=$venv/checkers/node_modules/.installed
    if command -v npm >/dev/null && ! cmp -s "$manifests/package-lock.json" "$stamp"; then
        mkdir -p "$venv/checkers"
        cp "$manifests"/package*.json "$venv/checkers"
        npm ci --prefix "$venv/checkers" --ignore-scripts --no-audit --no-fund --silent >&2
        cp "$manifests/package-lock.json" "$stamp"
    fi
}

# Install packages from conda-forge into a folder, unless the folder has them from an earlier call. Extends PATH.
conda_install() { # folder package...
    local folder=$1
    shift
    if [ "$(cat "$folder/.installed" 2>/dev/null)" != "$*" ]; then
        command -v micromamba >/dev/null || fail "please install micromamba, which gets these packages from conda-forge: $*"
        printf 'installing %s into %s\n' "$*" "$folder" >&2
        micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "$@" >&2
        printf '%s\n' "$*" >"$folder/.installed"
    fi
    PATH=$folder/bin:$PATH
}

# Find a Python that is new enough: $PYTHON if set, otherwise the version in .python-version, otherwise the system's
# Python, on which the packages run.
find_python() {
    local candidate print_path='import os, sys; assert sys.version_info >= (3, 11); print(os.path.realpath(sys.executable))'
    for candidate in ${PYTHON:-"python$(<"$root/.python-version")" /usr/bin/python3 python3 python3.13 python3.12 python3.11}; do
        # pyenv selects the version by the current folder. Services of other users can't follow its links through a home.
        if (cd "$root" && "$candidate" -c "$print_path" 2>/dev/null); then
            return
        fi
    done
    fail "no Python 3.11 or newer found; install one, or name it: PYTHON=/path/to/python3 $0"
}

# Create .venv if it is missing, and update it if our dependencies have changed.
# $1: a lock file, by default the one with everything.
prepare_venv() {
    local lock=$root/${1:-requirements.lock} stamp wanted python wheel
    stamp=$venv/.installed-$(basename "$lock" .lock)
    wanted=$(cat "$root/pyproject.toml" "$lock" | sha256sum)
    if [ -x "$venv/bin/python" ] && [ "$(cat "$stamp" 2>/dev/null)" = "$wanted" ]; then
        return
    fi
    if ! "$venv/bin/python" -m pip --version >/dev/null 2>&1; then # missing, or its creation was interrupted
        python=$(find_python)
        if "$python" -c 'import ensurepip' 2>/dev/null; then
            "$python" -m venv "$venv"
        else # Debian has it in a package of its own
            "$python" -m venv --without-pip "$venv"
            unpack python3-pip-whl
            wheel=$(echo "$unpacked"/usr/share/python-wheels/pip-*.whl)
            "$venv/bin/python" "$wheel/pip" install --quiet --no-index "$wheel"
        fi
    fi
    printf 'installing into %s\n' "$venv" >&2
    # The lock file lists all dependencies. Otherwise, pip requires hashes for `urllib3[zstd]` as well as `urllib3`.
    # Python compiles each module when it is first used. Most never are.
    install_by_uv "$lock" || install_locked --no-compile --require-hashes --requirement "$lock"
    # A local folder has no hash. Its build dependencies are in the lock file.
    install_locked --no-build-isolation --editable "$root"
    printf '%s\n' "$wanted" >"$stamp"
}

install_locked() { # argument of pip...
    "$venv/bin/python" -m pip install --quiet --quiet --disable-pip-version-check --no-deps "$@" >&2
}

# uv needs a sixth of pip's CPU time, but ignores pip's settings, such as a mirror.
install_by_uv() { # lock
    local uv
    uv=$(awk '/^[^ ]/ { found = /^uv==/ } found' "$root/config/locks/release.lock")
    install_locked --require-hashes --requirement <(printf '%s\n' "$uv") &&
        "$venv/bin/uv" pip install --no-deps --quiet --python "$venv/bin/python" --no-cache --require-hashes --requirement "$1" >&2
}
