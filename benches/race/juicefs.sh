#!/usr/bin/env bash
# JuiceFS: one Redis server that syncs each change, and SeaweedFS's S3 with three copies. So the metadata is not
# replicated, and the data is not synced. Each mount starts with an empty cache, unless cache.sh names one.
#   start | mount [DIR]       race.sh runs it, and sets LAB
set -euo pipefail
# shellcheck source=benches/race/wait.sh
. "$(dirname "$0")/wait.sh"
# shellcheck source=benches/race/hosts.sh
. "$(dirname "$0")/hosts.sh"
: "${LAB:?}"
metadata=redis://10.77.0.1/1
export AWS_ACCESS_KEY_ID=race AWS_SECRET_ACCESS_KEY=race AWS_EC2_METADATA_DISABLED=true

case $1 in
start)
    "$(dirname "$0")/seaweedfs.sh" start -s3
    mkdir "$LAB/redis"
    on 1 redis-server --protected-mode no --dir "$LAB/redis" --appendonly yes --appendfsync always --save '' </dev/null &
    wait_for on 1 juicefs format --no-agent --storage s3 --bucket http://10.77.0.1:8333/race --trash-days 0 \
        --access-key $AWS_ACCESS_KEY_ID --secret-key $AWS_SECRET_ACCESS_KEY $metadata race
    ;;
mount)
    directory=${2:-$LAB/mnt}
    on_client "$directory" juicefs mount --no-agent --no-usage-report --backup-meta 0 \
        --cache-dir "${DISK_CACHE:-$(mktemp -d "$LAB/cache-XXXX")}" $metadata "$directory" </dev/null &
    wait_for mountpoint -q "$directory"
    ;;
esac
