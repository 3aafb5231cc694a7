# shellcheck shell=bash
# Shared by the scripts that run nodes in containers. Source this file after common.sh.
#
# The scripts label everything they create with map-reduce.cluster=NAME, and never stop or remove
# anything without that label.
#
#   MR_IMAGE=map-reduce                    the image name
#   MR_PYTHON_IMAGE=python:X.Y-slim        the base image (default: this machine's Python version)
#   MR_NETWORK=distributed                 the network, which is created if it does not exist
#   MR_SUBNET=172.18.0.0/16 MR_IP_RANGE=172.18.1.0/25 MR_GATEWAY=172.18.1.254
#                                          its addresses; if the defaults are taken, 172.28.0.0/16 …
#   MR_NODE_PORT=9000                      the port of every node
#   MR_CONTAINERS_FOLDER=...               where certificates are stored (default: in the state folder)
#   MR_BUILD_OPTIONS=... MR_RUN_OPTIONS=...   extra options for docker build and docker create
#   DOCKER=docker                          the client command

# Under sudo, re-run as the invoking user with the Docker socket's group added. The created files
# then belong to that user, so the user's programs can find the cluster.
ENGINE_SOCKET=${DOCKER_HOST:-unix:///var/run/docker.sock}
ENGINE_SOCKET=${ENGINE_SOCKET#unix://}
if [ "$(id -u)" = 0 ] && [ "${SUDO_UID:-0}" != 0 ] && [ -S "$ENGINE_SOCKET" ] &&
    command -v setpriv >/dev/null; then
    exec setpriv --reuid "$SUDO_UID" --regid "$SUDO_GID" \
        --groups "$(id -G "$SUDO_USER" | tr ' ' ,),$(stat -c %g "$ENGINE_SOCKET")" \
        env -u SUDO_UID HOME="$(getent passwd "$SUDO_UID" | cut -d: -f6)" USER="$SUDO_USER" \
        LOGNAME="$SUDO_USER" "$BASH" "$0" "$@"
fi

DOCKER=${DOCKER:-docker}
IMAGE=${MR_IMAGE:-map-reduce}
NETWORK=${MR_NETWORK:-distributed}
SUBNET=${MR_SUBNET:-172.18.0.0/16}
IP_RANGE=${MR_IP_RANGE:-172.18.1.0/25}
GATEWAY=${MR_GATEWAY:-172.18.1.254}
NODE_PORT=${MR_NODE_PORT:-9000}
STATE_FOLDER=${XDG_STATE_HOME:-$HOME/.local/state}/map-reduce
FOLDER=${MR_CONTAINERS_FOLDER:-$STATE_FOLDER/containers}
LABEL=map-reduce.cluster
STOP_S_MAX=30
ENGINE_S_MAX=60  # time allowed for the Docker engine to restart
RESTART_S_MAX=10 # time without a running container after which the cluster counts as stopped

# Label for containers that a script removes once they have exited. Docker's own --rm can mistake a
# restarting container for one that has exited.
REMOVED=map-reduce.ended=remove
NODES_MAX=200

# Variables that configure these scripts, and are not forwarded to the containers.
OURS='MR_IMAGE|MR_PYTHON_IMAGE|MR_NETWORK|MR_SUBNET|MR_IP_RANGE|MR_GATEWAY|MR_NODE_PORT|MR_CONTAINERS_FOLDER|MR_BUILD_OPTIONS|MR_RUN_OPTIONS|MR_CLUSTER_ID|MR_HOST|MR_PORT|MR_CERTS_FOLDER|MR_DATA_FOLDER'

usage() { sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0"; }

docker_quietly() { "$DOCKER" "$@" >/dev/null 2>&1; }

# Exit with troubleshooting instructions unless a Docker engine responds.
need_engine() {
    local told
    command -v "$DOCKER" >/dev/null ||
        fail "there is no command '$DOCKER'. Install Docker, or name another client by DOCKER=..."
    if ! told=$("$DOCKER" version --format '{{.Server.Version}}' 2>&1); then
        case $told in
            *'ermission denied'*)
                fail "this user may not use the Docker engine. Put sudo before the command, or do" \
                    "this once and log in again: sudo usermod -aG docker $(id -un). Or run without" \
                    "containers: map-reduce cluster --nodes 3"
                ;;
        esac
        fail "no Docker engine answers ($(printf '%s' "$told" | tail -n 1))." \
            "Start it (systemctl start docker, or Docker Desktop), or run without containers:" \
            "map-reduce cluster --nodes 3"
    fi
}

check_name() {
    case $1 in
        '' | *[!a-z0-9-]* | -*) fail "'$1' is no name of a cluster; use a-z, 0-9 and '-'" ;;
    esac
}

check_count() {
    case $1 in
        '' | *[!0-9]* | 0*) fail "'$1' is no number of nodes; use 1 to $NODES_MAX" ;;
    esac
    [ "$1" -le "$NODES_MAX" ] || fail "$1 nodes are too many for one machine; use 1 to $NODES_MAX"
}

container_of() { printf 'map-reduce-%s-%d' "$1" "$2"; }

# containers_of NAME [filters...]: list the cluster's containers in order, including stopped ones.
containers_of() {
    local name=$1
    shift
    "$DOCKER" ps --all --filter "label=$LABEL=$name" "$@" --format '{{.Names}}' | sort -V
}

# Take a lock, so that only one of this user's scripts allocates addresses at a time. release_turn
# releases it.
take_turn() {
    mkdir -p "$FOLDER"
    exec 8>"$FOLDER/lock"
    lock "$VENV_PYTHON" 8 'starts containers'
}

release_turn() { exec 8>&-; }

# Read SUBNET, IP_RANGE and GATEWAY from the existing network. Fail if the network does not exist.
know_network() {
    local found
    found=$("$DOCKER" network inspect --format \
        '{{range .IPAM.Config}}{{.Subnet}} {{or .IPRange .Subnet}} {{or .Gateway "-"}}
{{end}}' "$NETWORK" 2>/dev/null) || return 1
    read -r SUBNET IP_RANGE GATEWAY < <(printf '%s\n' "$found" | grep -v :) ||
        fail "the network '$NETWORK' has no addresses of IPv4; name another by MR_NETWORK=..."
}

# Create the network if it is missing, on the requested subnet or else the first free one.
make_network() {
    local wanted="${MR_SUBNET:-}${MR_IP_RANGE:-}${MR_GATEWAY:-}" number log=''
    if know_network; then
        [ "${MR_SUBNET:-$SUBNET}" = "$SUBNET" ] ||
            fail "the network '$NETWORK' is there already, with the subnet $SUBNET and not" \
                "$MR_SUBNET. Remove it (docker network rm $NETWORK), name another by MR_NETWORK=...," \
                "or leave out MR_SUBNET="
        return
    fi
    for number in 18 28 29 30 31; do
        if [ -z "$wanted" ]; then
            SUBNET=172.$number.0.0/16 IP_RANGE=172.$number.1.0/25 GATEWAY=172.$number.1.254
        fi
        say "Making the network $NETWORK ($SUBNET)"
        if log=$("$DOCKER" network create --driver bridge --subnet "$SUBNET" \
            --ip-range "$IP_RANGE" --gateway "$GATEWAY" --label "$LABEL=network" "$NETWORK" 2>&1); then
            return
        fi
        if [ -n "$wanted" ]; then break; fi
        case $log in *overlap*) ;; *) break ;; esac # retry only if the subnet is taken
    done
    fail "the network $NETWORK could not be made: $(printf '%s' "$log" | tail -n 1)." \
        "Where the subnet is in use, name another, as in: MR_SUBNET=172.27.0.0/16" \
        "MR_IP_RANGE=172.27.1.0/25 MR_GATEWAY=172.27.1.254 $0 ..."
}

# free_addresses COUNT: print the first COUNT unused addresses in the range. Addresses assigned to
# stopped containers count as used.
free_addresses() {
    local taken fixed
    taken=$("$DOCKER" network inspect --format \
        '{{range .Containers}}{{.IPv4Address}} {{end}}' "$NETWORK")
    fixed="{{with index .NetworkSettings.Networks \"$NETWORK\"}}"
    fixed+='{{with .IPAMConfig}}{{.IPv4Address}}{{end}}{{end}}'
    taken="$taken $("$DOCKER" ps --all --quiet --filter "label=$LABEL" |
        xargs "$DOCKER" inspect --format "$fixed" 2>/dev/null || true)"
    "$VENV_PYTHON" -c '
import ipaddress, itertools, sys

count, wanted, gateway, *taken = sys.argv[1:]
used = {ipaddress.ip_interface(text).ip for text in taken}
if gateway != "-":
    used.add(ipaddress.ip_address(gateway))
free = (one for one in ipaddress.ip_network(wanted).hosts() if one not in used)
found = list(itertools.islice(free, int(count)))
if len(found) < int(count):
    sys.exit(f"{wanted} has room for {len(found)} more containers, not for {count}")
print(*found)
' "$1" "$IP_RANGE" "$GATEWAY" $taken || exit 1
}

build_image() {
    local python=${MR_PYTHON_IMAGE:-}
    if [ -z "$python" ]; then
        python=python:$("$VENV_PYTHON" -c 'import sys; print("%d.%d" % sys.version_info[:2])')-slim
    fi
    mkdir -p "$FOLDER"
    say "Building the image $IMAGE on $python"
    if ! "$DOCKER" build ${MR_BUILD_OPTIONS:-} --build-arg PYTHON_IMAGE="$python" \
        --tag "$IMAGE" "$ROOT" >"$FOLDER/build.log" 2>&1; then
        tail -n 15 "$FOLDER/build.log" | mask_addresses >&2
        fail "the image could not be built (the whole log: $FOLDER/build.log). Building needs the" \
            "network; an image that is there already is used with --no-build"
    fi
}

# Print the docker create arguments that forward this shell's MR_* settings to the nodes.
environment_options() {
    local setting
    while IFS= read -r -d '' setting; do
        printf -- '--env\0%s\0' "$setting"
    done < <(env -0 | grep -zE '^MR_[A-Z_]+=' | grep -zvE "^($OURS)=" || true)
}

# Copy a certificate folder into a container, with the image's user as its owner.
give_certificates() {
    local container=$1 folder=$2
    tar -C "$folder" --owner=1000 --group=1000 --numeric-owner -c . |
        "$DOCKER" cp - "$container:/certs" >/dev/null
}

# issue_certificates NAME [client] [NUMBER ADDRESS]...: issue new certificates for the nodes, and
# for the client if requested, all in one process. Create the cluster's certificate authority if it
# is missing.
issue_certificates() {
    mkdir -p "$FOLDER/$1"
    chmod 700 "$FOLDER/$1"
    "$VENV_PYTHON" -c '
import shutil, sys
from pathlib import Path

from map_reduce.dht.transport.certificates import AUTHORITY_DAYS
from map_reduce.dht.transport.authority import create_authority, issue_certificate
from map_reduce.dht.transport.roles import Role

folder, name, *wanted = sys.argv[1:]
folder = Path(folder)
if not (folder / "authorities.pem").exists():
    create_authority(folder)

def issue(target, role, hosts):
    shutil.rmtree(folder / target, ignore_errors=True)
    issue_certificate(folder, target, role, hosts, AUTHORITY_DAYS)  # they stay on this machine

if wanted[:1] == ["client"]:
    issue(wanted.pop(0), Role.CLIENT, [])
for number, address in zip(wanted[::2], wanted[1::2]):
    issue(f"node-{number}", Role.NODE, [address, f"map-reduce-{name}-{number}"])
' "$FOLDER/$1" "$@" || exit 1
}

# renew_certificates NAME: renew certificates that expire within a month, including on running
# nodes.
renew_certificates() {
    local renewed
    "$VENV/bin/map-reduce" certs renew --folder "$FOLDER/$1" --days 3650 | sed 's/^[^:]*: //' |
        while read -r renewed; do
            case $renewed in
                */node-*)
                    give_certificates "$(container_of "$1" "${renewed##*-}")" "$renewed" ||
                        say "There is no container for ${renewed##*/}"
                    ;;
            esac
        done
}

# create_node NAME NUMBER ADDRESS OPTIONS... -- JOIN...: create and start a node whose certificate
# has been issued. OPTIONS are passed to docker create, and each JOIN is a peer's HOST:PORT.
create_node() {
    local name=$1 number=$2 address=$3 options=(--init) joins=() container
    container=$(container_of "$name" "$number")
    shift 3
    while [ "$1" != -- ]; do
        options+=("$1")
        shift
    done
    shift
    while [ $# -gt 0 ]; do
        joins+=(--join "$1")
        shift
    done
    # shellcheck disable=SC2086  # several options
    "$DOCKER" create ${MR_RUN_OPTIONS:-} "${options[@]}" --name "$container" \
        --hostname "$container" --network "$NETWORK" --ip "$address" --label "$LABEL=$name" \
        --stop-timeout "$STOP_S_MAX" --env MR_HOST="$address" --env MR_PORT="$NODE_PORT" \
        "$IMAGE" node --found "${joins[@]}" >/dev/null
    give_certificates "$container" "$FOLDER/$name/node-$number"
    "$DOCKER" start "$container" >/dev/null
}

# in_parallel COMMAND ARGUMENT...: run COMMAND on each argument in a subshell, eight at a time. Exit
# if any run fails.
in_parallel() {
    local command=$1 argument pid pids=()
    shift
    for argument in "$@"; do
        "$command" "$argument" &
        pids+=($!)
        if [ ${#pids[@]} -ge 8 ]; then
            wait "${pids[0]}" || exit 1
            pids=("${pids[@]:1}")
        fi
    done
    for pid in ${pids[@]+"${pids[@]}"}; do wait "$pid" || exit 1; done
}

# addresses_of NAME: print the addresses of the cluster's running containers.
addresses_of() {
    containers_of "$1" --filter status=running | xargs "$DOCKER" inspect --format \
        "{{(index .NetworkSettings.Networks \"$NETWORK\").IPAddress}}:$NODE_PORT"
}

# await_ring NAME COUNT: write the cluster file once the ring is complete. On failure, show the end
# of each node's log.
await_ring() {
    local name=$1 container addresses
    read -r -d '' -a addresses < <(addresses_of "$name") || true
    "$VENV/bin/map-reduce" use ${addresses[@]+"${addresses[@]}"} --certs "$FOLDER/$name/client" \
        --nodes "$2" --source "containers $name" && return
    for container in $(containers_of "$name"); do
        printf -- '--- %s\n' "$container" >&2
        "$DOCKER" logs --tail 5 "$container" >&2 || true
    done
    fail "the ring did not become whole; above are the last lines of its nodes"
}

# remove_containers NAME: stop and remove the cluster's containers, allowing each node time to hand
# over its data.
remove_containers() {
    local found
    found=$(containers_of "$1" --filter status=running --filter status=paused)
    if [ -n "$found" ]; then
        printf '%s\n' "$found" | xargs "$DOCKER" unpause >/dev/null 2>&1 || true
        printf '%s\n' "$found" |
            xargs -P 32 -n 1 "$DOCKER" stop --time "$STOP_S_MAX" >/dev/null 2>&1 || true
    fi
    # Retry, because Docker abandons the removal of a container that takes too long to stop.
    for _ in 1 2 3; do
        found=$(containers_of "$1")
        # In an exit trap, a bare return would yield the script's exit status.
        if [ -z "$found" ]; then return 0; fi
        printf '%s\n' "$found" | xargs "$DOCKER" rm --force --volumes >/dev/null 2>&1 || true
    done
}

# remove_ended NAME: remove the cluster's exited containers that are labelled for removal.
remove_ended() {
    containers_of "$1" --filter "label=$REMOVED" --filter status=exited |
        xargs "$DOCKER" rm --volumes >/dev/null 2>&1 || true
}

# print_log NUMBER CONTAINER OPTIONS...: follow a container's log until the container exits. Each
# line is prefixed with the container's name, which is coloured on a terminal. OPTIONS are passed to
# docker logs.
print_log() {
    local container=$2 colour='' reset=''
    if [ -t 1 ]; then
        colour=$'\033'"[$((31 + $1 % 6))m" reset=$'\033[0m'
    fi
    shift 2
    "$DOCKER" logs --follow "$@" "$container" 2>&1 |
        sed -u -e '/^Error response from daemon: /d' \
            -e "s/^/$colour${container#map-reduce-}$reset | /" || true
}

# follow NAME: follow the logs of the cluster's containers, including new and restarted ones. Return
# once no container has been running for RESTART_S_MAX seconds.
follow() {
    local names=() pids=() running container at since silent_s=0
    running=$(containers_of "$1") # includes stopped containers, to show why they exited
    [ -n "$running" ] || fail "there is no container of the cluster '$1'"
    for container in $running; do
        print_log ${#names[@]} "$container" --tail "${TAIL_LINES:-all}" &
        names+=("$container") pids+=($!)
    done
    while await_a_change "$1"; do
        for container in $running; do
            for ((at = 0; at < ${#names[@]}; at++)); do
                [ "${names[at]}" != "$container" ] || break
            done
            if [ "$at" -eq ${#names[@]} ]; then
                names+=("$container")
            elif kill -0 "${pids[at]}" 2>/dev/null; then
                continue
            fi
            since=$("$DOCKER" inspect --format '{{.State.StartedAt}}' "$container" 2>&1) ||
                continue
            print_log "$at" "$container" --since "$since" &
            pids[at]=$!
        done
    done
}

# await_end NAME: wait until no container has been running for RESTART_S_MAX seconds.
await_end() {
    local running silent_s=0
    while await_a_change "$1"; do :; done
}

# await_a_change NAME: wait one second, then set $running to the running containers. Restart the
# containers if the Docker engine was restarted. Fail if the cluster has stopped. The caller
# declares $silent_s, in which this function keeps its state between calls.
await_a_change() {
    sleep 1 &
    wait $!
    if ! running=$(containers_of "$1" --filter status=running 2>/dev/null); then
        say "The Docker engine does not answer; waiting for it, for up to $ENGINE_S_MAX s"
        silent_s=0
        until docker_quietly version; do
            silent_s=$((silent_s + 1))
            [ "$silent_s" -lt "$ENGINE_S_MAX" ] || break
            sleep 1 &
            wait $!
        done
        silent_s=0
        if running=$(containers_of "$1" 2>/dev/null) && [ -n "$running" ]; then
            say "Starting the nodes again"
            printf '%s\n' "$running" | xargs "$DOCKER" start >/dev/null && return
        fi
        fail "the cluster '$1' has ended with the Docker engine. When that runs again, start it anew:" \
            "scripts/batch_run $1 COUNT"
    fi
    if [ -n "$running" ]; then
        silent_s=0
    elif [ -z "$(containers_of "$1")" ] || [ "$silent_s" -ge "$RESTART_S_MAX" ]; then
        say "No container of the cluster '$1' runs any more"
        return 1
    else
        silent_s=$((silent_s + 1))
    fi
}

# run_in_container NAME PROGRAM ARGS...: run a program in a new container on the cluster's network.
run_in_container() {
    local name=$1 program=$2 address status=0 options=(--init --rm)
    shift 2
    address=$("$DOCKER" inspect --format \
        "{{(index .NetworkSettings.Networks \"$NETWORK\").IPAddress}}" \
        "$(containers_of "$name" --filter status=running | head -n 1)" 2>/dev/null) ||
        fail "no container of the cluster '$name' runs; start it with scripts/batch_run $name 3"
    docker_quietly image inspect "$IMAGE" || fail "there is no image '$IMAGE'"
    if [ -t 0 ] && [ -t 1 ]; then options+=(--tty --interactive); fi
    container=map-reduce-$name-client-$$ # global, because the trap runs after this function returns
    "$DOCKER" create "${options[@]}" --name "$container" --network "$NETWORK" \
        --label "$LABEL=$name-client" --volume "$PWD:$PWD:ro" --workdir "$PWD" \
        --env MAP_REDUCE_ADDRESS="$address:$NODE_PORT" --entrypoint "$program" \
        "$IMAGE" "$@" >/dev/null
    trap '"$DOCKER" rm --force "$container" >/dev/null 2>&1' EXIT
    give_certificates "$container" "$FOLDER/$name/client"
    "$DOCKER" start --attach "$container" || status=$?
    return $status
}
