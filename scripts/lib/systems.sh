# shellcheck shell=bash
# Shared by the arm64, macos and windows suites. Source this file after common.sh.

case ${1:-} in
    -h | --help)
        sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0"
        exit 0
        ;;
esac

PYTEST_FLAGS=(-q -n logical --maxprocesses 4 --disable-warnings -p no:cacheprovider -m 'not slow')
HAS_COMPILED_PART='from map_reduce.util.native import compiled; raise SystemExit(compiled is None)'
export HYPOTHESIS_PROFILE=quick
unset MAP_REDUCE_COMPILED

skip() {
    say "SKIPPED: $*"
    exit 0
}

# Copy the clone without the built C extension, and change into the copy. The copy is in $work,
# which is deleted on exit.
enter_copy() {
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    mkdir "$work/a clöne"
    cd "$ROOT"
    cp -Rp map_reduce native tests docs examples setup.py pyproject.toml LICENSE ./*.md "$work/a clöne"
    cd "$work/a clöne"
    rm -f map_reduce/_kernel.*
}
