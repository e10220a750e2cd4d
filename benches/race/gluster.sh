#!/usr/bin/env bash
# GlusterFS: one glusterd, a volume of three replicated bricks, and the FUSE client.
#   start | mount [DIR]       race.sh runs it, and sets LAB
set -euo pipefail
# shellcheck source=benches/race/wait.sh
. "$(dirname "$0")/wait.sh"
: "${LAB:?}"
# GlusterFS refuses bricks on 127.0.0.1.
address=127.0.0.2

case $1 in
start)
    mkdir -p "$LAB"/{state,brick-1,brick-2,brick-3} /var/log/glusterfs/bricks /run/gluster
    cat >"$LAB/glusterd.vol" <<END
volume management
    type mgmt/glusterd
    option working-directory $LAB/state
    option transport-type socket
    option transport.socket.bind-address $address
    option transport.socket.listen-port 24007
    option ping-timeout 0
    option event-threads 1
    option max-port 60999
end-volume
END
    glusterd -f "$LAB/glusterd.vol"
    wait_for gluster volume list
    gluster volume create race replica 3 "$address:$LAB"/brick-{1,2,3} force
    gluster volume start race
    ;;
mount) mount -t glusterfs "$address:/race" "${2:-$LAB/mnt}" ;;
esac
