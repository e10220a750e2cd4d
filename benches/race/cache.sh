#!/usr/bin/env bash
# The mount and the link of fsbench's workload `disk_cache`. SCRIPT is that of a system whose mount heeds $DISK_CACHE.
#   cache.sh SCRIPT remount | limit MB-PER-SECOND | traffic | reset       race.sh passes it on, and sets LAB and MOUNT_HOST
set -euo pipefail
: "${LAB:?}" "${MOUNT_HOST:?}"
port=port$MOUNT_HOST

case $2 in
remount)
    umount "$LAB/mnt"
    DISK_CACHE=$LAB/disk-cache "$1" mount
    mountpoint "$LAB/mnt"
    ;;
# What the bridge sends to the mount's host.
limit) tc qdisc replace dev "$port" root tbf rate "$(($3 * 8))mbit" burst 256kb latency 50ms ;;
# The bytes in both directions so far.
traffic) tr : ' ' </proc/self/net/dev | awk -v port="$port" '$1 == port { printf "%.0f\n", $2 + $10 }' ;;
reset)
    tc qdisc replace dev "$port" root noqueue
    rm -rf "$LAB/disk-cache"
    ;;
esac
