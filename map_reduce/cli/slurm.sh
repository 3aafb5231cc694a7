#!/usr/bin/env bash
# Runs one program on a cluster inside a Slurm job:
#
#   map-reduce slurm-script >slurm.sh
#   sbatch --nodes=4 --cpus-per-task=16 --mem=64G slurm.sh python word_count.py
#
# Each host runs one node, with a worker for each processor that Slurm has granted there. The workers share
# the granted memory, inherit the job's environment, and print to the job's output. Your program runs on the
# first host, where ServerInterface() and map-reduce find the cluster. The job finishes when the program
# exits, with the same exit status.
#
# The cache is stored in MR_CACHE_FOLDER, or else in ~/.cache/map-reduce. So if Slurm terminates a run that
# uses Options(cache=True), the same sbatch command resumes it, on any number of hosts.
#
# map-reduce and cryptography must be in the same folder on all hosts, for example in an environment in your
# home folder. Activate it before you submit the job. Settings that you export (MR_...) override those here.
#SBATCH --job-name=map-reduce
#SBATCH --ntasks-per-node=1
#SBATCH --no-kill
set -euo pipefail

# These variables would make srun give a node the processors of one task instead of the whole host. They would
# also make it look for all of the job's GPUs on a subset of the hosts.
TASK_VARIABLES=(SLURM_CPUS_PER_TASK SRUN_CPUS_PER_TASK SLURM_TRES_PER_TASK SLURM_GPUS)
SURVEYS_MAX=32 # maximum number of hosts to query concurrently
PATIENCE_S=20 # time to wait for a slow host
PROLOG_S_MAX=600 # time to wait if most hosts are slow, for example while Slurm runs its prolog

say() {
    printf 'slurm.sh: %s\n' "$*" >&2
}

fail() {
    say "$@"
    exit 2
}

look_up() {
    getent ahostsv4 "$1" | awk 'NR == 1 { print $1 }'
}

ip() {
    PATH=$PATH:/usr/sbin:/sbin command ip "$@"
}

# Replace this process with an srun that calls a function of this script once on each given host.
# Arguments: the comma-separated host names, the function, and the function's arguments.
become_srun() {
    local commas=${1//[^,]/}
    local name count=$((${#commas} + 1)) code="set -euo pipefail; $(declare -f say look_up ip "$2")"
    for name in "${TASK_VARIABLES[@]}"; do
        [ -z "${!name+set}" ] || code+="; export $name=$(printf %q "${!name}")"
        unset "$name"
    done
    exec srun --nodelist="$1" --nodes=$count --ntasks=$count --ntasks-per-node=1 --overlap --cpu-bind=none \
        --quiet --export=ALL --no-kill --kill-on-bad-exit=0 --wait=0 \
        bash -c "$code; $2 \"\$@\"" node "${@:3}"
}

# Print this host's number, whether it can write to a file, and its address according to MR_HOST.
# Arguments: the host's number, and the file.
describe_host() {
    local can_write=no address= wanted=${MR_HOST:-}
    [ ! -w "$2" ] || can_write=yes
    [ "$wanted" != auto ] || wanted=$HOSTNAME
    if [ -n "$wanted" ]; then
        address=$(ip -o -4 addr show dev "$wanted" 2>/dev/null |
            sed -n '1s/.* inet \([0-9.]*\).*/\1/p') || true
        if [ -z "$address" ] && address=$(look_up "$wanted") && [[ $address != 127.* ]]; then
            # The address might belong to another host, such as the one from which the job was submitted.
            [[ $address != 0.0.0.0 && $(ip route get "$address") = local* ]] || address=
        fi
    fi
    echo "host $1 $can_write $address"
}

# Print the descriptions of the hosts that respond in time. Each host has its own srun, because Slurm aborts
# a whole step if the slurmd of one host is dead. Argument: the file for describe_host.
describe_hosts() {
    local number line count=0 patience_s=$PROLOG_S_MAX
    while read -r -t $patience_s line; do
        [[ $line = "host "* ]] || continue
        echo "$line"
        ((++count < hosts_min)) || patience_s=$PATIENCE_S
    done < <(
        for number in "${!hosts[@]}"; do
            [ "$(jobs -rp | wc -l)" -lt $SURVEYS_MAX ] || wait -n || true
            become_srun "${hosts[number]}" describe_host "$number" "$1" </dev/null &
        done
    )
}

# Fill `addresses`, indexed by host number, with the addresses at which the hosts reach each other. Unusable
# hosts are omitted. If all hosts can write to the user's cache folder, make it the ring's shared cache.
survey_hosts() {
    local cache probe= is_shared=yes answers known word number can_write address given
    cache=${MR_SHARED_CACHE_FOLDER-${MR_CACHE_FOLDER:-${XDG_CACHE_HOME:-~/.cache}/map-reduce}}
    if [ -n "$cache" ]; then
        cache=$(realpath -ms -- "${cache/#\~\//~/}")
        (umask 077 && mkdir -p "$cache") && probe=$(mktemp "$cache/.slurm-XXXXXXXX") || true
    fi
    answers=$(describe_hosts "$probe" | sort -k2n)
    known=$(scontrol --oneliner show node "$SLURM_JOB_NODELIST" || true)
    while read -r word number can_write address; do
        [ "$word" = host ] || continue
        [ "$can_write" = yes ] || is_shared=no
        if [[ ${#hosts[@]} -gt 1 && ($address = 127.* || " ${addresses[*]-} " = *" $address "*) ]]; then
            address=
        fi
        if [ -z "$address" ]; then
            given=$(sed -n "s/^NodeName=${hosts[number]} .* NodeAddr=\([^ ]*\).*/\1/p" <<<"$known")
            address=$(look_up "${given:-${hosts[number]}}") || {
                say "the host ${given:-${hosts[number]}} has no address"
                continue
            }
            [ -z "${MR_HOST:-}" ] || say "MR_HOST=$MR_HOST is no interface or address at which" \
                "${hosts[number]} alone can be reached, so that host uses $address"
        fi
        addresses[number]=$address
    done <<<"$answers"
    rm -f "$probe"

    # Many hosts resolve their own name to a loopback address, which the other hosts cannot use.
    if [ ${#addresses[@]} -gt 1 ] && [[ ${addresses[0]:-} = 127.* ]]; then
        addresses[0]=$(ip route get "${addresses[*]: -1}" | sed -n 's/.* src \([^ ]*\).*/\1/p')
    fi
    if [ $is_shared = yes ]; then
        export MR_SHARED_CACHE_FOLDER=$cache
    elif [ -n "$cache" ]; then
        unset MR_SHARED_CACHE_FOLDER
        say "not all hosts can write to $cache, so the cache ends with this job." \
            "To keep it, set MR_CACHE_FOLDER to a folder that they share"
    fi
}

# Run a node on this host until it is stopped. Standard input provides the authority that issues its certificate.
# Arguments: NAME=ADDRESS for each usable host.
run_node() {
    local host own flags=()
    for host; do
        [[ $# -gt 1 && ${host%=*} != "$SLURMD_NODENAME" ]] || own=${host#*=}
        flags+=(--join "${host#*=}:$MR_PORT")
    done
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    tar -x -C "$folder"
    map-reduce certs issue node --folder "$folder" --host "$own" >/dev/null

    export MR_SLOTS=${MR_SLOTS:-$SLURM_CPUS_ON_NODE}
    local memory_mb=${SLURM_MEM_PER_NODE:-$((${SLURM_MEM_PER_CPU:-0} * SLURM_CPUS_ON_NODE))}
    if [ "$memory_mb" -gt 0 ] && [ -z "${MR_WORKER_MEMORY_MB_MAX:-}" ]; then
        local needed_mb=$((512 + 128 * MR_SLOTS)) # minimum memory for a node and its workers
        flags+=(--memory $((memory_mb > needed_mb ? memory_mb : needed_mb)))
    fi
    # This node belongs to this job alone, so its workers get the user's secrets too.
    MR_WORKER_VARIABLES=$(compgen -e | tr '\n' ' ') MR_HOST=$own MR_CERTS_FOLDER=$folder/node \
        map-reduce node --found --show-output "${flags[@]}" &
    node=$!
    trap 'kill "$node" 2>/dev/null || true' TERM INT
    while kill -0 "$node" 2>/dev/null; do wait "$node" || true; done
}

# Wait for the ring, and write the cluster file. With three or more hosts, a majority suffices once it stops growing.
await_ring() {
    local use=(map-reduce use "${seeds[@]}" --certs "$folder/certs/client") count=0 before
    [ ${#hosts[@]} -ge 3 ] || exec "${use[@]}" --nodes ${#seeds[@]}
    while true; do
        if timeout --foreground $((PATIENCE_S / 2)) "${use[@]}" --nodes ${#seeds[@]}; then
            count=${#seeds[@]}
            break
        fi
        before=$count
        count=$("${use[@]}" 2>/dev/null | sed -n 's/.* ring of \([0-9]*\) node.*/\1/p') || count=0
        [[ $count -lt $hosts_min || $count -gt $before ]] || break
        if [[ $count -lt $hosts_min && $SECONDS -gt $((6 * PATIENCE_S)) ]]; then
            say "only $count of ${#hosts[@]} hosts have started their node; the reasons are above"
            exit 1
        fi
    done
    [ "$count" = ${#hosts[@]} ] ||
        say "only $count of ${#hosts[@]} hosts have started their node, so the program begins on these"
}

# Stop the nodes and all other background processes.
end() {
    local seed
    for seed in "${seeds[@]}"; do
        kill -0 "$nodes" 2>/dev/null || break
        if map-reduce stop --address "$seed" --certs "$folder/certs/node" >/dev/null 2>&1; then
            break
        fi
    done
    # Let the nodes store their last call results, even after Slurm's SIGTERM. The wait needs a timeout, because a
    # node outside the ring would never exit.
    timeout $PATIENCE_S tail --pid="$nodes" --sleep-interval=0.1 -f /dev/null 2>/dev/null || true
    kill $(jobs -p) 2>/dev/null || true
    wait
    rm -rf "$folder"
}

[ $# -gt 0 ] || fail "name a program to run: sbatch --nodes=4 slurm.sh python word_count.py"
[ -n "${SLURM_JOB_ID:-}" ] || fail "this is no job of Slurm; submit it: sbatch --nodes=4 $0 $*"
command -v map-reduce >/dev/null ||
    fail "map-reduce is not in PATH; activate its environment before you submit the job"

# The port depends on the job id, because other jobs can run on the same hosts.
export MR_PORT=${MR_PORT:-$((20000 + SLURM_JOB_ID % 10000))}
export MR_CLUSTER_ID=slurm-$SLURM_JOB_ID MAP_REDUCE_ORIGIN=slurm
# All nodes stop together, so they do not hand over their data.
export MR_HANDOVER_S_MAX=${MR_HANDOVER_S_MAX:-0}
unset MR_CERTS_FOLDER MAP_REDUCE_ADDRESS
mapfile -t hosts < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
hosts_min=$((${#hosts[@]} / 2 + 1))
addresses=() named=() seeds=() used= nodes=
survey_hosts
[ ${#addresses[@]} -ge $hosts_min ] ||
    fail "only ${#addresses[@]} of ${#hosts[@]} hosts can be used; the reasons are above"
for number in "${!addresses[@]}"; do
    used+=${used:+,}${hosts[number]}
    named+=("${hosts[number]}=${addresses[number]}")
    seeds+=("${addresses[number]}:$MR_PORT")
done

folder=$(mktemp -d)
trap end EXIT
map-reduce certs init --folder "$folder/certs" >/dev/null
tar -c -C "$folder/certs" . >"$folder/authority"
map-reduce certs issue --client client --folder "$folder/certs" >/dev/null
# This certificate is used only to stop the ring.
map-reduce certs issue node --host localhost --folder "$folder/certs" >/dev/null

become_srun "$used" run_node "${named[@]}" <"$folder/authority" &
nodes=$!
export MAP_REDUCE_CLUSTER_FILE=$folder/cluster.json
(SECONDS=0 && await_ring) >&2 &
# Wait until the ring is ready, or all nodes have failed.
wait -n
kill -0 "$nodes" 2>/dev/null || fail "no node has started; the reasons are above"
"$@"
