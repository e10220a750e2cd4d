#!/usr/bin/env bash
# GlusterFS: a glusterd and one replicated brick on each server host, and the FUSE client.
#   start | mount [DIR]       race.sh runs it, and sets LAB
set -euo pipefail
# shellcheck source=benches/race/wait.sh
. "$(dirname "$0")/wait.sh"
# shellcheck source=benches/race/hosts.sh
. "$(dirname "$0")/hosts.sh"
: "${LAB:?}"

# As `on`, with a /run of the host's own, because each glusterd keeps its sockets there.
server() {
    # shellcheck disable=SC2016 # The inner shell expands these.
    on "$1" unshare --mount sh -c 'mount --bind "$0" /run && exec "$@"' "$LAB/run-$1" "${@:2}"
}

has_two_peers() {
    [ "$(server 1 gluster peer status | grep -c 'Peer in Cluster (Connected)')" = 2 ]
}

case $1 in
start)
    make_hosts
    bricks=()
    for n in 1 2 3; do
        mkdir -p "$LAB"/{state-$n,brick-$n,run-$n/gluster} /var/log/glusterfs/bricks
        cat >"$LAB/glusterd-$n.vol" <<END
volume management
    type mgmt/glusterd
    option working-directory $LAB/state-$n
    option transport-type socket
    option transport.socket.listen-port 24007
    option transport.socket.keepalive-time 10
    option transport.socket.keepalive-interval 2
    option ping-timeout 0
    option event-threads 1
    option max-port 60999
end-volume
END
        server $n glusterd -f "$LAB/glusterd-$n.vol"
        wait_for server $n gluster volume list
        server 1 gluster peer probe 10.77.0.$n
        bricks+=("10.77.0.$n:$LAB/brick-$n")
    done
    wait_for has_two_peers
    server 1 gluster volume create race replica 3 "${bricks[@]}" force
    server 1 gluster volume start race
    ;;
mount) on_client "${2:-$LAB/mnt}" mount -t glusterfs 10.77.0.1:/race "${2:-$LAB/mnt}" ;;
esac
