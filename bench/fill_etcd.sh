#!/bin/bash
# Write random values to etcd until its database has at least BYTES bytes, then print its size in bytes.
# Usage: fill_etcd.sh BYTES etcdctl [OPTION ...]
set -euo pipefail

target=$1
shift
# etcd rejects requests of more than 1.5 MiB.
value_bytes=1400000
value=$(mktemp)
trap 'rm -f "$value"' EXIT
head --bytes="$value_bytes" /dev/urandom >"$value"

database_bytes() {
    "$@" endpoint status --write-out=fields | sed --quiet 's/^"DBSize" : //p'
}

written=0
while true; do
    size=$(database_bytes "$@")
    test "$size" -lt "$target" || break
    # Small batches keep the overshoot far below the quota.
    count=$(((target - size) / value_bytes + 1))
    count=$((count < 100 ? count : 100))
    # The keys are outside /registry, so the API server does not cache them.
    seq --format='/bench/fill/%06g' "$written" "$((written + count - 1))" |
        xargs --max-procs=4 --replace=KEY \
            sh -c '"$@" --command-timeout=60s put KEY <"$0" >/dev/null' "$value" "$@"
    written=$((written + count))
done
echo "$size"
