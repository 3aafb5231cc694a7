#!/usr/bin/env bash
# A ring in an allocation of Slurm, for as long as one program runs:
#
#   sbatch --nodes=4 --cpus-per-task=16 --mem=64G deploy/slurm.sh python word_count.py
#
# Each host gets one node, with a worker for each processor that Slurm has granted there, and a share of
# the memory for each worker. ServerInterface() and map-reduce find the ring in your program, which runs
# on the first host. The job ends with it, and with its status.
#
# The cache is kept in MR_CACHE_FOLDER, or else in ~/.cache/map-reduce. So if Slurm ends a run that has
# Options(cache=True), the same sbatch goes on with it, on any number of hosts (docs/guides/slurm.md).
#
# map-reduce and cryptography must be in the same folder on all hosts, as in an environment below your
# home folder. Activate it before you submit the job. Settings that you export (MR_...) win over those here.
#SBATCH --job-name=map-reduce
#SBATCH --ntasks-per-node=1
#SBATCH --no-kill
set -euo pipefail

fail() {
    printf 'slurm.sh: %s\n' "$*" >&2
    exit 2
}

# Fill `addresses` with where the hosts of this job reach each other, in Slurm's order.
find_addresses() {
    local name known given address
    known=$(scontrol --oneliner show node "$SLURM_JOB_NODELIST" || true)
    for name in $(scontrol show hostnames "$SLURM_JOB_NODELIST"); do
        given=$(sed -n "s/^NodeName=$name .* NodeAddr=\([^ ]*\).*/\1/p" <<<"$known")
        address=$(getent ahostsv4 "${given:-$name}" | awk 'NR == 1 { print $1 }') ||
            fail "the host ${given:-$name} has no address"
        addresses+=("$address")
    done
    # Many hosts know their own name as an address that the others can't use.
    if [ ${#addresses[@]} -gt 1 ] && [[ ${addresses[0]} = 127.* ]]; then
        addresses[0]=$(ip route get "${addresses[1]}" | sed -n 's/.* src \([^ ]*\).*/\1/p')
    fi
}

# Run a command of bash once on each host, with these arguments. This process becomes srun.
become_srun() {
    exec srun --nodes=${#addresses[@]} --ntasks=${#addresses[@]} --ntasks-per-node=1 --overlap \
        --cpu-bind=none --export=ALL --no-kill --kill-on-bad-exit=0 --wait=0 bash -c "$1" node "${@:2}"
}

# Have the ring keep its cache in the user's cache folder, if all hosts can write to that.
share_cache() {
    local cache probe=
    cache=${MR_SHARED_CACHE_FOLDER-${MR_CACHE_FOLDER:-${XDG_CACHE_HOME:-~/.cache}/map-reduce}}
    [ -n "$cache" ] || return 0
    cache=$(realpath -ms -- "${cache/#\~\//~/}")
    # shellcheck disable=SC2016 # each host expands it
    if (umask 077 && mkdir -p "$cache") && probe=$(mktemp "$cache/.slurm-XXXXXXXX") &&
        (become_srun 'test -w "$1"' "$probe") </dev/null; then
        export MR_SHARED_CACHE_FOLDER=$cache
    else
        unset MR_SHARED_CACHE_FOLDER
        printf 'slurm.sh: not all hosts can write to %s, so the cache ends with this job. %s\n' \
            "$cache" "To keep it, set MR_CACHE_FOLDER to a folder that they share" >&2
    fi
    rm -f "$probe"
}

# On each host: run a node until it is told to stop. Standard input is the authority for its certificate.
run_node() {
    local own=${*:SLURM_NODEID+1:1}
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    tar -x -C "$folder"
    map-reduce certs issue node --folder "$folder" --host "$own" >/dev/null

    export MR_SLOTS=${MR_SLOTS:-$SLURM_CPUS_ON_NODE}
    local memory_mb=${SLURM_MEM_PER_NODE:-$((${SLURM_MEM_PER_CPU:-0} * SLURM_CPUS_ON_NODE))}
    if [ "$memory_mb" -gt 0 ] && [ -z "${MR_WORKER_MEMORY_MB_MAX:-}" ]; then
        memory_mb=$(((memory_mb - 512) / MR_SLOTS)) # 512 for the node itself and your program
        export MR_WORKER_MEMORY_MB_MAX=$((memory_mb > 128 ? memory_mb : 128))
    fi
    # shellcheck disable=SC2046 # addresses have no spaces
    MR_HOST=$own MR_CERTS_FOLDER=$folder/node \
        map-reduce node --found $(printf -- "--join %s:$MR_PORT " "$@") &
    node=$!
    trap 'kill "$node" 2>/dev/null || true' TERM INT
    while kill -0 "$node" 2>/dev/null; do wait "$node" || true; done
}

# Stop the nodes, and what else runs in the background.
end() {
    map-reduce stop --address "$first" --certs "$folder/certs/node" >/dev/null 2>&1 ||
        kill $(jobs -p) 2>/dev/null || true
    wait # also after Slurm's SIGTERM, while the nodes store their last answers
    rm -rf "$folder"
}

[ $# -gt 0 ] || fail "name a program to run: sbatch --nodes=4 deploy/slurm.sh python word_count.py"
[ -n "${SLURM_JOB_ID:-}" ] || fail "this is no job of Slurm; submit it: sbatch --nodes=4 deploy/slurm.sh $*"
command -v map-reduce >/dev/null ||
    fail "map-reduce is not in PATH; activate its environment before you submit the job"

export MR_PORT=${MR_PORT:-$((20000 + SLURM_JOB_ID % 10000))} # other jobs can be on the same hosts
export MR_CLUSTER_ID=slurm-$SLURM_JOB_ID
export MR_HANDOVER_S_MAX=${MR_HANDOVER_S_MAX:-0} # all nodes end together
unset MR_CERTS_FOLDER MAP_REDUCE_ADDRESS
unset SLURM_CPUS_PER_TASK SRUN_CPUS_PER_TASK # a node is one task, with all processors of its host
addresses=()
find_addresses
first=${addresses[0]}:$MR_PORT
share_cache

folder=$(mktemp -d)
trap end EXIT
map-reduce certs init --folder "$folder/certs" >/dev/null
tar -c -C "$folder/certs" . >"$folder/authority"
map-reduce certs issue --client client --folder "$folder/certs" >/dev/null
map-reduce certs issue node --host localhost --folder "$folder/certs" >/dev/null # stops the ring

become_srun "set -euo pipefail; $(declare -f run_node); run_node \"\$@\"" "${addresses[@]}" \
    <"$folder/authority" >&2 &
nodes=$!
export MAP_REDUCE_CLUSTER_FILE=$folder/cluster.json
map-reduce use "$first" --nodes ${#addresses[@]} --certs "$folder/certs/client" >&2 &
wait -n # for the ring to be whole, or for all nodes to have failed
kill -0 "$nodes" 2>/dev/null || fail "no node has started; the reasons are above"
"$@"
