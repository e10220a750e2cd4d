#!/usr/bin/env bash
# Holdfast: a metadata server and a storage node on each server host. Every message crosses QUIC or TLS.
#   start | mount [DIR] | neighbour | snapshots       race.sh runs it, and sets LAB, HOLDFAST and MOUNT_HOST
set -euo pipefail
# shellcheck source=benches/race/wait.sh
. "$(dirname "$0")/wait.sh"
# shellcheck source=benches/race/hosts.sh
. "$(dirname "$0")/hosts.sh"
: "${LAB:?}" "${HOLDFAST:?}" "${MOUNT_HOST:?}"
export HOLDFAST_CLUSTER=$LAB/cluster/cluster.toml

# As `on`, with a boot id of its own unless the mount is on that host. A mount recognizes its host's nodes by that id.
apart() {
    if [ "$1" = "$MOUNT_HOST" ]; then
        on "$@"
    else
        cat /proc/sys/kernel/random/uuid >"$LAB/boot-$1"
        # shellcheck disable=SC2016 # The inner shell expands these.
        on "$1" unshare --mount sh -c 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"' "$LAB/boot-$1" "${@:2}"
    fi
}

case $1 in
start)
    make_hosts
    on 1 "$HOLDFAST" init "$LAB/cluster" --address 10.77.0.1 --address 10.77.0.2 --address 10.77.0.3
    for n in 1 2 3; do
        on $n "$HOLDFAST" metadata --config "$LAB/cluster/metadata-$n/config.toml" &
        apart $n "$HOLDFAST" storage --config "$LAB/cluster/storage-$n/config.toml" &
    done
    wait_for on 4 "$HOLDFAST" admin status
    ;;
mount) on_client "${2:-$LAB/mnt}" "$HOLDFAST" mount main "${2:-$LAB/mnt}" --background ${DISK_CACHE:+-o "disk_cache=$DISK_CACHE,disk_cache_size=100G"} ;;
snapshots)
    mkdir "$LAB/mnt/history"
    for n in $(seq 100); do
        echo "$n" | tee "$LAB/mnt/file-$n" >>"$LAB/mnt/history/log"
        dd if=/dev/urandom of="$LAB/mnt/history/image" bs=64K count=1 seek=$((n % 16)) conv=notrunc status=none
        on 4 "$HOLDFAST" admin snapshot create main "$n"
        rm "$LAB/mnt/file-$n"
    done
    ;;
neighbour)
    on 5 "$HOLDFAST" mount main "$LAB/second" --background
    mkdir "$LAB/second/neighbour"
    {
        while ls "$LAB/second" >/dev/null && date >"$LAB/second/neighbour/clock"; do sleep 0.5; done
        touch "$LAB/neighbour-failed"
    } &
    ;;
esac
