#!/usr/bin/env bash
# Boots a Debian root with its own systemd, until that powers off. Run it in the host's network namespace and in a mount
# namespace of its own. CGROUP names the cgroups that it makes below the top of each hierarchy.
#   boot.sh ROOT CGROUP
set -euo pipefail
root=$1 cgroup=$2

# systemd-nspawn takes over the cgroup that it starts in, so each host needs its own.
for top in /sys/fs/cgroup /sys/fs/cgroup/systemd /sys/fs/cgroup/unified; do
    if [ -e "$top/cgroup.procs" ]; then
        mkdir -p "$top/$cgroup"
        echo $$ >"$top/$cgroup/cgroup.procs"
    fi
done
# Keeps systemd-nspawn's own files off the machine.
mount -t tmpfs tmpfs /run
exec systemd-nspawn --quiet --boot --directory="$root" --register=no --keep-unit --console=read-only \
    --link-journal=no --resolv-conf=off --timezone=off --bind=/dev/fuse
