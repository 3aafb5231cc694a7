# shellcheck shell=bash
# Installs the programs that the CI steps need. .ci/run sources this file.

apt_install() {
    local sudo=
    command -v apt-get >/dev/null || return 1
    [ "$(id -u)" = 0 ] || sudo=sudo
    say "Installing with apt: $*"
    {
        timeout 120 $sudo apt-get update -qq &&
            timeout 300 $sudo apt-get install -y -qq --no-install-recommends "$@"
    } >"$WORK/apt.log" 2>&1 && return
    tail -n 15 "$WORK/apt.log" | mask_addresses
    return 1
}

install_basics() {
    local bare
    # Use a subshell, because find_python exits if it finds no Python.
    if ! (find_python); then
        bare=$(describe_python python3) || true
        case $bare in
            "bare "*) apt_install "python${bare:5:4}-venv" || apt_install python3-venv ;;
            *) apt_install python3 python3-venv ;;
        esac || true # The next find_python call reports what is missing.
    fi
    command -v git >/dev/null || apt_install git || say 'No git'
    # The compiler is needed only for the optional C extension, so a failure is not fatal.
    command -v cc >/dev/null || apt_install gcc libc6-dev python3-dev || say 'No C compiler'
}

# Without ccache, the steps only take longer.
install_compiler_cache() {
    [ -d /usr/lib/ccache ] || apt_install ccache || say 'No ccache'
}

# Install uv for scripts/lib/common.sh. Without it, pip installs the same packages more slowly. The
# "clone" step has its own clone, so it always uses pip, as the README's reader does.
install_uv() {
    has_uv && return
    say 'Installing uv'
    {
        "$FOUND_PYTHON" -m venv "$UV_VENV" &&
            "$UV_VENV/bin/python" -m pip install --quiet --no-input --only-binary :all: uv==0.14.0
    } >"$WORK/uv.log" 2>&1 || say 'No uv'
}

# Prefer the system Python, which Debian and Ubuntu build with profile-guided optimization. pyenv's
# default build is not optimized in this way, and runs the tests much more slowly.
prefer_system_python() {
    local python=/usr/bin/python3 name
    command -v apt-get >/dev/null || return 0
    case $(describe_python $python) in
        "ok "*) [ -x $python-config ] || apt_install python3-dev || return 0 ;;
        "bare "*) apt_install python3-venv python3-dev || return 0 ;;
        *) return 0 ;;
    esac
    # Use a separate directory, so that the rest of /usr/bin does not move to the front of PATH.
    mkdir "$WORK/bin"
    for name in python3 "$(basename "$(readlink -f $python)")"; do
        printf '#!/bin/sh\nexec %s "$@"\n' $python >"$WORK/bin/$name"
        chmod +x "$WORK/bin/$name"
    done
    PATH=$WORK/bin:$PATH
}

# Install programs for the selected steps. If an installation fails, its step reports a skip.
install_programs() (
    set +e
    if is_chosen browser; then command -v chromium >/dev/null || apt_install chromium; fi
    if is_chosen postgres; then install_postgres; fi
    if is_chosen postgres; then install_pgbouncer; fi
    if is_chosen postgres; then install_mariadb; fi
    if is_chosen postgres; then install_mysql; fi
    if is_chosen windows; then command -v wine >/dev/null || apt_install wine wine64; fi
    if is_chosen arm64; then install_arm64_tools; fi
    if is_chosen hadoop || is_chosen spark; then install_java; fi
    # These steps create network namespaces.
    if is_chosen ssh || is_chosen slurm || is_chosen dask || is_chosen ray; then
        PATH=$PATH:/usr/sbin command -v ip >/dev/null || apt_install iproute2
    fi
    if is_chosen ssh; then install_ssh_server; fi
    if is_chosen slurm; then [ -x /usr/sbin/slurmd ] || apt_install slurmctld slurmd slurm-client; fi
    for version in 3.14 3.15; do
        if is_chosen "python-$version" && [ -z "$(python_of_version $version)" ]; then
            install_python $version
        fi
    done
    if is_chosen free-threaded && ! command -v python3.14t >/dev/null; then
        [ -n "$(python_for_step 3.14t)" ] || install_python 3.14t python-freethreading=3.14
    fi
    if is_chosen python-3.10 && [ "$FIRST" != python-3.10 ]; then install_optimized_python 3.10; fi
)

# Omitting qemu's recommended packages avoids registering it with the kernel.
install_arm64_tools() {
    command -v qemu-aarch64 >/dev/null && command -v aarch64-linux-gnu-gcc >/dev/null &&
        [ -e /usr/aarch64-linux-gnu/include/stdio.h ] ||
        apt_install qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross
}

# The tests start their own servers. The setting keeps the package from creating one for the system.
install_postgres() {
    local sudo= settings=/etc/postgresql-common/createcluster.d
    [ -z "$(find_postgres)" ] || return 0
    command -v apt-get >/dev/null || return 1
    [ "$(id -u)" = 0 ] || sudo=sudo
    $sudo mkdir -p $settings &&
        echo 'create_main_cluster = false' | $sudo tee $settings/no-main-cluster.conf >/dev/null &&
        apt_install postgresql
}

install_pgbouncer() {
    [ -n "$(find_pgbouncer)" ] || apt_install pgbouncer
}

# These packages have only the programs, and start no server for the system.
install_mariadb() {
    [ -n "$(find_mariadb)" ] || apt_install mariadb-server-core mariadb-client-core
}

# Install from conda-forge, because Debian does not package MySQL.
install_mysql() {
    [ -z "${MYSQL_PROGRAM:-$(find_mysql)}" ] || return 0
    command -v micromamba >/dev/null || return 1
    say 'Installing with micromamba: MySQL'
    timeout 300 micromamba create --yes --quiet --prefix "$STATE/mysql" \
        --override-channels --channel conda-forge mysql-server 2>&1 | tail -n 15 | mask_addresses
}

install_java() {
    [ -e /usr/share/java/jersey1-servlet.jar ] && command -v java >/dev/null ||
        apt_install default-jre-headless libjersey1-servlet-java
}

# The tests start their own ssh servers. The marker file keeps the system's sshd from starting.
install_ssh_server() {
    [ "$(id -u)" = 0 ] && [ ! -x /usr/sbin/sshd ] || return 0
    mkdir -p /etc/ssh && touch /etc/ssh/sshd_not_to_be_run && apt_install openssh-server
}

# install_python VERSION [PACKAGE]: install from conda-forge, because few distributions package the
# newest Python versions yet.
install_python() {
    command -v micromamba >/dev/null || return 1
    say "Installing with micromamba: Python $1"
    timeout 300 micromamba create --yes --quiet --prefix "$STATE/python-$1" \
        --override-channels --channel conda-forge "${2:-python=$1}" 2>&1 | tail -n 15 | mask_addresses
}

# Replace pyenv's build of a version with conda-forge's, which runs the tests a quarter faster.
install_optimized_python() {
    local suite=lib/python$1/test found
    found=$(python_for_step "$1")
    [ -z "$found" ] || [[ $found = "${PYENV_ROOT:-${HOME:-}/.pyenv}"/* ]] || return 0
    install_python "$1" || return
    # conda-forge omits CPython's test suite, which test_pool_of_cpython.py runs on our pool.
    if [ -d "${found%/bin/*}/$suite" ]; then
        rm -rf "$STATE/python-$1/$suite"
        ln -s "${found%/bin/*}/$suite" "$STATE/python-$1/$suite"
    fi
}
