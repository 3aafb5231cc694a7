# shellcheck shell=bash
# Shared by all scripts: finds a Python interpreter, and maintains the virtual environment. Source
# this file instead of running it. It must work with bash 3.2 and BSD tools, as on macOS.
#
#   PYTHON=...   the interpreter that creates the environment (default: the first suitable one)
#   VENV=...     the environment's location (default: .venv in the clone)
#
# Packages are installed only when necessary. An environment's stamp file records the Python
# version, the clone's path and a checksum of the files that determine what is installed. While the
# stamp matches, nothing here accesses the network or runs pip.

set -euo pipefail

ROOT=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/../.." && pwd -P)
VENV=${VENV:-.venv}
case $VENV in /*) ;; *) VENV=$ROOT/$VENV ;; esac
VENV_PYTHON=$VENV/bin/python
# Without bytecode caching, each of the many subprocesses would recompile the package.
unset PYTHONDONTWRITEBYTECODE
# The lock file and pip's log are stored outside the environments, which can be deleted and
# recreated.
STATE=$ROOT/.venv-state
# .ci/run installs uv here. If it exists, it installs the pinned development tools instead of pip.
UV_VENV=$STATE/uv

say() { printf '==> %s\n' "$*" >&2; }

fail() {
    printf '%s: %s\n' "${0##*/}" "$*" >&2
    exit 1
}

# Print a path relative to the clone, for use in messages.
short() { printf '%s' "${1#"$ROOT"/}"; }

# Mask URLs and host names, so that the addresses of package indexes do not leak into shared logs.
mask_addresses() {
    LC_ALL=C sed -E -e 's#[a-z+]+://[^] ,;<>)"'\'']+#<address>#g' -e "s#host='[^']*'#host=<address>#g" \
        -e 's#([A-Za-z0-9-]+\.)+(com|dev|io|local|internal|net|org)([^A-Za-z0-9_ ][^ ]*|( )|$)#<address>\4#g'
}

# Print an interpreter's state (ok, old or bare), version and path. A "bare" interpreter cannot
# create virtual environments. Fail if the interpreter does not run, which can happen with the shims
# that version managers put on PATH.
describe_python() {
    "$1" -c '
import sys
state = "ok"
if sys.version_info < (3, 10):
    state = "old"
else:
    try:
        import ensurepip, venv
    except ImportError:
        state = "bare"
sys.stdout.write("%s %d.%d.%d %s" % ((state,) + tuple(sys.version_info[:3]) + (sys.executable,)))
' 2>/dev/null </dev/null
}

python_candidates() {
    if [ -n "${PYTHON:-}" ]; then
        printf '%s\n' "$PYTHON"
        return
    fi
    printf '%s\n' python3 python3.15 python3.14 python3.13 python3.12 python3.11 python3.10 python
    managed_pythons '3.1[0-5]'
}

# managed_pythons VERSION: list the interpreters that pyenv manages, even if they are not on PATH.
managed_pythons() {
    local path
    for path in "${PYENV_ROOT:-${HOME:-/nonexistent}/.pyenv}"/versions/$1*/bin/python; do
        if [ -x "$path" ]; then printf '%s\n' "$path"; fi
    done
}

# Print the first working interpreter of exactly this version, such as 3.12, that can create virtual
# environments. Print nothing if there is none.
python_of_version() {
    local candidate description
    while read -r candidate; do
        description=$(describe_python "$candidate") || continue
        case $description in
            "ok $1."*)
                printf '%s\n' "${description#* * }"
                return
                ;;
        esac
    done < <(
        printf '%s\n' "python$1" python3
        managed_pythons "$1"
    )
}

# Set FOUND_PYTHON and FOUND_VERSION, or exit with a message that says what to install.
find_python() {
    local candidate description state version path bare='' old='' seen=''
    while read -r candidate; do
        description=$(describe_python "$candidate") || continue
        seen=1
        read -r state version path <<<"$description"
        case $state in
            ok)
                FOUND_PYTHON=$path FOUND_VERSION=$version
                return
                ;;
            bare) bare=${bare:-$version} ;;
            old) old=${old:-$version} ;;
        esac
    done < <(python_candidates)
    local others='or name another interpreter, as in: PYTHON=/path/to/python3 '$0
    local install='On Debian and Ubuntu: apt install python3 python3-venv'
    case $OSTYPE in darwin*) install='On macOS: brew install python, or get it from python.org' ;; esac
    if [ -n "${PYTHON:-}" ] && [ -z "$seen" ]; then
        fail "PYTHON=$PYTHON does not run. Name a Python 3.10 or later."
    elif [ -n "$bare" ]; then
        fail "Python $bare has no venv or ensurepip, which make virtual environments." \
            "On Debian and Ubuntu: apt install python3-venv (or python${bare%.*}-venv), $others"
    elif [ -n "$old" ]; then
        fail "Python $old is too old; this needs 3.10 or later. $install, $others"
    fi
    fail "no Python found; this needs 3.10 or later. $install, $others"
}

# Print the folder of PostgreSQL's server programs, or nothing. Debian does not put them on PATH.
find_postgres() {
    local program
    for program in "$(command -v initdb)" /usr/lib/postgresql/*/bin/initdb; do
        if [ -x "$program" ]; then
            dirname -- "$program"
            return
        fi
    done
}

# Print the path of MariaDB's server, or nothing.
find_mariadb() { PATH=$PATH:/usr/sbin command -v mariadbd || true; }

# Print the path of PgBouncer, or nothing.
find_pgbouncer() { PATH=$PATH:/usr/sbin command -v pgbouncer || true; }

# Print the path of MySQL's server, or nothing. MariaDB also installs a program named mysqld.
find_mysql() {
    local program
    while read -r program; do
        case $("$program" --no-defaults --version 2>/dev/null </dev/null) in
            '' | *MariaDB*) ;;
            *)
                printf '%s\n' "$program"
                return
                ;;
        esac
    done < <(PATH=$PATH:/usr/sbin:$STATE/mysql/bin type -ap mysqld)
}

environment_version() {
    "$VENV_PYTHON" -c 'import sys; sys.stdout.write("%d.%d.%d" % sys.version_info[:3])' 2>/dev/null
}

# Print the stamp that an up-to-date environment of this Python version would have.
stamp_of() {
    printf '%s %s ' "$1" "$ROOT"
    (cd "$ROOT" && cat pyproject.toml setup.py native/* constraints.txt \
        requirements-dev.txt | cksum)
}

# Succeed if VENV's interpreter runs and, if PYTHON is set, has the same version as PYTHON.
environment_fits() {
    local description
    [ "$(cat "$VENV/.state" 2>/dev/null || echo made)" = made ] || return 1
    HAVE_VERSION=$(environment_version) || return 1
    if [ -n "${PYTHON:-}" ]; then
        description=$(describe_python "$PYTHON") || return 1
        case $description in *" $HAVE_VERSION "*) ;; *) return 1 ;; esac
    else
        case $HAVE_VERSION in 3.[0-9].*) return 1 ;; esac
    fi
}

is_prepared() {
    environment_fits &&
        [ "$(cat "$VENV/.installed-$1" 2>/dev/null)" = "$(stamp_of "$HAVE_VERSION")" ]
}

# lock PYTHON DESCRIPTOR WHAT: wait for an exclusive lock on an open file. WHAT completes the
# message "Waiting for another script that ...". The lock belongs to the open file, so it is
# released however this script exits.
lock() {
    "$1" -c '
import fcntl, sys, time

descriptor, what = int(sys.argv[1]), sys.argv[2]
deadline_s = time.monotonic() + 900
waiting = False
while True:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        break
    except OSError:
        if time.monotonic() > deadline_s:
            sys.exit(f"another script that {what} takes more than 15 minutes; see to it first")
        if not waiting:
            sys.stderr.write(f"==> Waiting for another script that {what}\n")
            waiting = True
        time.sleep(0.2)
' "$2" "$3" || exit 1
}

# Allow only one installation at a time in each clone.
take_lock() {
    mkdir -p "$STATE"
    exec 9>"$STATE/lock"
    lock "$FOUND_PYTHON" 9 'installs here'
}

release_lock() { exec 9>&-; }

# logged WHAT COMMAND...: run a command quietly, and show the end of its output only if it fails.
logged() {
    local what=$1 log=$STATE/install.log
    shift
    say "$what"
    if ! "$@" >"$log" 2>&1 </dev/null 9>&-; then
        tail -n 15 "$log" | mask_addresses >&2
        fail "that did not work (the whole log: $(short "$log")). A first installation needs" \
            "the network, or pip set up for packages kept elsewhere."
    fi
}

# make_environment [OPTION...]: create VENV. The options are passed to the venv module.
make_environment() {
    if [ -d "$VENV" ] && [ ! -e "$VENV/.state" ] && [ -n "$(ls -A "$VENV")" ]; then
        fail "$VENV was not made by these scripts, and its Python does not run or is not the" \
            "one asked for. Move it away, or name another folder, as in: VENV=.venv-mine $0"
    fi
    rm -rf "$VENV"
    mkdir -p "$VENV"
    echo making >"$VENV/.state"
    logged "Making $(short "$VENV") with Python $FOUND_VERSION" "$FOUND_PYTHON" -m venv "$@" "$VENV"
    echo made >"$VENV/.state"
}

has_uv() { [ -x "$UV_VENV/bin/uv" ]; }

# Print pip's configured package sources as options for uv, which does not read pip's configuration.
list_pip_sources() {
    local settings name section value
    settings=$("$UV_VENV/bin/python" -m pip config list) || return 1
    for name in index-url extra-index-url find-links constraint cert no-index; do
        for section in :env: install global; do
            value=$(sed -n "s/^$section\.$name='\(.*\)'\$/\1/p" <<<"$settings")
            [ -z "$value" ] || break
        done
        case $name=$value in
            no-index= | no-index=0 | no-index=[Ff]alse | no-index=no | no-index=off) ;;
            no-index=*) echo --no-index ;;
            *) for value in ${value//\\n/ }; do printf '%s\n' "--$name=$value"; done ;;
        esac
    done
}

# uv_install ARGUMENT...: like pip install, but much faster. uv unpacks each wheel once, and
# hard-links its files into every environment of the clone.
uv_install() {
    local sources
    sources=$(list_pip_sources) || return 1
    # The index strategy is pip's: the best version of all indexes. uv does not notice changes to
    # the C sources, so the package is always rebuilt.
    # shellcheck disable=SC2086  # several options
    "$UV_VENV/bin/uv" pip install --quiet --no-config --python "$VENV_PYTHON" \
        --cache-dir "$STATE/uv-cache" --index-strategy unsafe-best-match $sources \
        --reinstall-package map-reduce "$@"
}

install_package() {
    local wanted=$1 what=$2 compile=--compile pip=("$VENV_PYTHON" -m pip)
    shift 2
    if [ "$wanted" = requirements-dev.txt ] && has_uv; then
        say "Installing map-reduce $what, with uv"
        uv_install --constraint "$wanted" 'pip>=25.1' "$@" >"$STATE/uv.log" 2>&1 </dev/null 9>&- && return
        say "uv has failed (its log: $(short "$STATE/uv.log")), so pip is used"
    fi
    # The environment has no pip if it was created for uv, or by another tool.
    if ! "$VENV_PYTHON" -c 'import pip' 2>/dev/null; then
        logged "Installing pip" "$VENV_PYTHON" -m ensurepip
    fi
    pip+=(install --quiet --disable-pip-version-check --no-input)
    if [ "$wanted" != constraints.txt ]; then
        # Skip bytecode compilation, because most modules of the development tools are never
        # imported.
        compile=--no-compile
        # The pip bundled with older Python versions does not support --group, and is three times
        # slower.
        "${pip[@]}" $compile 'pip>=25.1' >/dev/null 2>&1 </dev/null 9>&- ||
            say "Could not install pip 25.1 or newer, which dependency groups need"
    fi
    logged "Installing map-reduce $what" "${pip[@]}" "$compile" --constraint "$wanted" "$@"
}

# install_lower_bounds [EXTRA]: downgrade an environment with the group "test" to the oldest
# dependencies and extras that pyproject.toml admits, until this script exits. Ray and Spark are
# large, so they are installed only if EXTRA names them.
install_lower_bounds() {
    local bounds=$VENV/lower-bounds.txt omitted install=("$VENV_PYTHON" -m pip install --no-input)
    if has_uv; then install=(uv_install); fi
    omitted=$(printf '%s\n' ray spark | grep -vxF -- "${1:-}")
    # Without its stamps, the environment gets the pinned versions back on its next use.
    trap 'rm -f "$VENV"/.installed-*' EXIT
    find_python
    take_lock
    cd "$ROOT"
    # shellcheck disable=SC2086  # several extras
    "$VENV_PYTHON" scripts/lib/lower_bounds.py $omitted >"$bounds"
    # With the groups, the test tools get versions that work with the old packages.
    logged "Installing the oldest dependencies" "${install[@]}" --requirement "$bounds" \
        --group={test,gs-test}
    release_lock
}

# prepare core|certs|test|browser|postgres|dev|docs|dask: ensure that VENV contains the package and
# the extra or dependency group of that name. "prepare ci" installs all of them.
prepare() {
    local extra=$1 has all='core certs test dev'
    case $OSTYPE in
        msys* | cygwin*) fail "these scripts do not run on Windows; README.md has the commands for it" ;;
    esac
    if is_prepared "$extra"; then return; fi
    find_python
    take_lock
    if ! is_prepared "$extra"; then # another script may have installed it while we waited
        if ! environment_fits; then
            if has_uv; then make_environment --without-pip; else make_environment; fi
        fi
        cd "$ROOT"
        case $extra in
            core) install_package constraints.txt "and what it needs" --editable . ;;
            certs) install_package requirements-dev.txt "and what makes certificates" --editable '.[certs]' ;;
            test)
                # Do not build the package again if scripts/demo has installed it.
                if is_prepared core; then
                    install_package requirements-dev.txt "and its test tools" --group test
                else
                    install_package requirements-dev.txt "and its test tools" --editable . --group test
                fi
                ;;
            browser)
                all='core certs test browser'
                install_package requirements-dev.txt "and what drives a browser" \
                    --editable . --group={test,browser}
                ;;
            postgres)
                all='core certs test postgres'
                install_package requirements-dev.txt "and the database drivers" \
                    --editable . --group={test,postgres-test}
                ;;
            dev) install_package requirements-dev.txt "and all its tools" --editable . --group={test,dev,audit} ;;
            dask)
                all='core certs test dask'
                install_package requirements-dev.txt "and Dask" --editable '.[dask]' --group test
                ;;
            engines)
                all='core certs test dask engines'
                install_package requirements-dev.txt "and Dask, Ray and Spark" \
                    --editable '.[dask,ray,spark]' --group test
                ;;
            benchmark)
                all='core benchmark'
                install_package constraints.txt "and DuckDB and Polars" \
                    --editable '.[parquet]' duckdb polars
                ;;
            docs)
                all='core docs'
                install_package requirements-dev.txt "and what makes the site" --editable . --group docs
                ;;
            ci)
                all='core certs test dev browser postgres docs dask ci'
                install_package requirements-dev.txt "and what checks it" \
                    --editable '.[dask]' --group={test,dev,audit,browser,docs} \
                    --group={joblib,pool,clients,postgres}-test
                ;;
        esac
        for has in $all; do
            stamp_of "$(environment_version)" >"$VENV/.installed-$has"
            if [ "$has" = "$extra" ]; then break; fi
        done
    fi
    release_lock
}
