#!/usr/bin/env bash
# Runs one program on a cluster inside a Slurm job:
#
#   map-reduce slurm-script >slurm.sh
#   sbatch --nodes=4 --cpus-per-task=16 --mem=64G slurm.sh python word_count.py
#
# Each host gets one node, with a worker for each processor that Slurm has granted there. The workers share
# the granted memory, have the job's variables, and print to the job's output. ServerInterface() and
# map-reduce find the cluster in your program, which runs on the first host. The job ends with the program,
# and with its status.
#
# The cache is kept in MR_CACHE_FOLDER, or else in ~/.cache/map-reduce. So if Slurm ends a run that has
# Options(cache=True), the same sbatch goes on with it, on any number of hosts.
#
# map-reduce and cryptography must be in the same folder on all hosts, as in an environment below your
# home folder. Activate it before you submit the job. Settings that you export (MR_...) win over those here.
#SBATCH --job-name=map-reduce
#SBATCH --ntasks-per-node=1
#SBATCH --no-kill
set -euo pipefail

# With these variables, srun would give a node the processors of one task, and not all of its host. It would
# also look for all GPUs of the job on some of its hosts.
TASK_VARIABLES=(SLURM_CPUS_PER_TASK SRUN_CPUS_PER_TASK SLURM_TRES_PER_TASK SLURM_GPUS)
SURVEYS_MAX=32 # how many hosts are asked at a time
PATIENCE_S=20 # how long the other hosts wait for a slow one
PROLOG_S_MAX=600 # the same if most hosts are slow, as when Slurm runs its prolog before their first step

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

# Call a function of this script once on each of some hosts. This process becomes srun.
# Arguments: the names of the hosts with commas between them, the function, its arguments.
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

# On a host: print its number, whether it can write to a file, and its address according to MR_HOST.
# Arguments: the number, the file.
describe_host() {
    local can_write=no address= wanted=${MR_HOST:-}
    [ ! -w "$2" ] || can_write=yes
    [ "$wanted" != auto ] || wanted=$HOSTNAME
    if [ -n "$wanted" ]; then
        address=$(ip -o -4 addr show dev "$wanted" 2>/dev/null |
            sed -n '1s/.* inet \([0-9.]*\).*/\1/p') || true
        if [ -z "$address" ] && address=$(look_up "$wanted") && [[ $address != 127.* ]]; then
            # It can belong to another host, such as the one from which the job was submitted.
            [[ $address != 0.0.0.0 && $(ip route get "$address") = local* ]] || address=
        fi
    fi
    echo "host $1 $can_write $address"
}

# Print the descriptions of the hosts that answer in time. Each host has its own srun, because Slurm aborts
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

# Fill `addresses` with where the hosts reach each other, by the number of the host. A host that cannot be
# used has none. Have the ring keep its cache in the user's cache folder, if all other hosts can write to that.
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

    # Many hosts know their own name as an address that the others can't use.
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

# On each host: run a node until it is told to stop. Standard input is the authority for its certificate.
# Arguments: NAME=ADDRESS for each host that is used.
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
        local needed_mb=$((512 + 128 * MR_SLOTS)) # the least with which a node and its workers can run
        flags+=(--memory $((memory_mb > needed_mb ? memory_mb : needed_mb)))
    fi
    # This node belongs to this job alone, so its workers get the user's secrets too.
    MR_WORKER_VARIABLES=$(compgen -e | tr '\n' ' ') MR_HOST=$own MR_CERTS_FOLDER=$folder/node \
        map-reduce node --found --show-output "${flags[@]}" &
    node=$!
    trap 'kill "$node" 2>/dev/null || true' TERM INT
    while kill -0 "$node" 2>/dev/null; do wait "$node" || true; done
}

# Wait for the ring, and write the cluster file. Of three or more hosts, a majority is enough once it stops growing.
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

# Stop the nodes, and what else runs in the background.
end() {
    local seed
    for seed in "${seeds[@]}"; do
        kill -0 "$nodes" 2>/dev/null || break
        if map-reduce stop --address "$seed" --certs "$folder/certs/node" >/dev/null 2>&1; then
            break
        fi
    done
    # The nodes store their last answers, also after Slurm's SIGTERM. One outside the ring would never end.
    timeout $PATIENCE_S tail --pid="$nodes" --sleep-interval=0.1 -f /dev/null 2>/dev/null || true
    kill $(jobs -p) 2>/dev/null || true
    wait
    rm -rf "$folder"
}

[ $# -gt 0 ] || fail "name a program to run: sbatch --nodes=4 slurm.sh python word_count.py"
[ -n "${SLURM_JOB_ID:-}" ] || fail "this is no job of Slurm; submit it: sbatch --nodes=4 $0 $*"
command -v map-reduce >/dev/null ||
    fail "map-reduce is not in PATH; activate its environment before you submit the job"

export MR_PORT=${MR_PORT:-$((20000 + SLURM_JOB_ID % 10000))} # other jobs can be on the same hosts
export MR_CLUSTER_ID=slurm-$SLURM_JOB_ID MAP_REDUCE_ORIGIN=slurm
export MR_HANDOVER_S_MAX=${MR_HANDOVER_S_MAX:-0} # all nodes end together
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
map-reduce certs issue node --host localhost --folder "$folder/certs" >/dev/null # stops the ring

become_srun "$used" run_node "${named[@]}" <"$folder/authority" &
nodes=$!
export MAP_REDUCE_CLUSTER_FILE=$folder/cluster.json
(SECONDS=0 && await_ring) >&2 &
wait -n # for the ring, or for all nodes to have failed
kill -0 "$nodes" 2>/dev/null || fail "no node has started; the reasons are above"
"$@"
