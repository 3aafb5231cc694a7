# shellcheck shell=bash
# Runs the tests of the "tests" step in groups of folders. .ci/run sources this file.
#
# Each group has its own pytest process, which imports only the group's files. With xdist, every
# worker would import all test files. That also makes each job slower, because the library searches
# the loaded modules whenever it pickles a function.

# One group per line, roughly longest first. A group omits the folders of all earlier groups, so
# every test runs exactly once, even if its folder is not named here.
TEST_GROUPS='tests/client/pipeline
tests/project
tests/integration/cluster
tests/client/loops tests/client/executors
tests/readers tests/writers
tests/integration/functions
tests/client
tests/integration
tests/workers tests/server tests/session tests/system tests/contracts
tests/scheduling tests/simulation tests/dht tests/paper tests/stories
tests/execution tests/reducers tests/native
tests/cli tests/cache
tests'

# Print pytest's arguments for each group, one group per line.
list_test_groups() {
    local group folder ignored=''
    while read -r group; do
        printf '%s\n' "$group$ignored"
        for folder in $group; do ignored+=" --ignore=$folder"; done
    done <<<"$TEST_GROUPS"
}

# Run one group per CPU at a time. Continue after a failed group, and fail at the end.
run_test_groups() {
    local pid pids=() status=0
    for _ in $(seq "$(getconf _NPROCESSORS_ONLN)"); do
        take_test_groups &
        pids+=($!)
    done
    # Once the other steps have finished, one more group uses the CPU time during which tests wait.
    while [ -e "$WORK/side-steps-run" ] && [ ! -e "$WORK/all-groups-taken" ]; do sleep 1; done
    take_test_groups || status=1
    for pid in "${pids[@]}"; do wait "$pid" || status=1; done
    return $status
}

# Run each group that has not been claimed by another process.
take_test_groups() {
    local group number=0 status=0
    while read -r -a group; do
        number=$((number + 1))
        mkdir "$WORK/group-$number.taken" 2>/dev/null || continue
        "$ROOT/.ci/run" --in-test-group "${group[@]}" </dev/null || status=1
    done < <(list_test_groups)
    touch "$WORK/all-groups-taken"
    return $status
}

# Run one group, and show its output once it has finished.
run_test_group() {
    local log=$WORK/group-$$.log status=0
    printf '\n--- %s\n' "$(sed 's/ --ignore=.*//' <<<"$*")" >"$log"
    scripts/test --ci -q -n 0 --durations 10 "$@" >>"$log" 2>&1 || status=1
    cat "$log"
    return $status
}
