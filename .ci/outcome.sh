# shellcheck shell=bash
# Determines a CI step's outcome from its exit status and output. .ci/run sources this file.

# list_skips STEP LOG: print the skips that pytest and the scripts reported, one per line.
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
