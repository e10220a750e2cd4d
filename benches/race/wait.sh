# shellcheck shell=bash
# Shared by the systems' scripts.

# Repeats a command until it succeeds, for at most two minutes.
wait_for() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        if [ $SECONDS -ge $deadline ]; then
            echo "gave up waiting for: $*" >&2
            return 1
        fi
        sleep 0.5
    done
}
