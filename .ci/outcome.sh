# shellcheck shell=bash
# Judges a step of .ci/run by its status and its output. Sourced by it, not run.

# list_skips STEP LOG: what pytest and the scripts have skipped, one on each line.
list_skips() {
    LC_ALL=C sed -nE "s/^(SKIPPED \[[0-9]+\]|==> (PARTLY )?SKIPPED:) /$1: /p" "$2"
}

list_forbidden_skips() {
    list_skips "$@" | grep -avEf <(grep -vE '^(#|$)' "$ROOT/.ci/allowed_skips.txt") || true
}

# judge_step STEP LOG STATUS
judge_step() {
    if [ "$3" != 0 ] || [ -n "$(list_forbidden_skips "$1" "$2")" ]; then
        echo FAILED
    elif grep -qE '^(==> SKIPPED|[0-9]+ skipped)' "$2"; then
        echo skipped
    elif grep -q '^==> PARTLY SKIPPED' "$2"; then
        echo partial
    else
        echo passed
    fi
}
