#!/usr/bin/env bash
# Runs a cluster of three servers with BINARY, and packs what it has stored into ARCHIVE. See docs/contributing.md.
#
# With --one-port, the binary is from before the peer port, and has no backups and dumps either.
set -euo pipefail
[ $# -ge 2 ] || { echo "usage: $0 BINARY ARCHIVE.tar.zst [--one-port]" >&2; exit 2; }
binary=$(realpath "$1") archive=$(realpath "$2") one_port=${3:-}

# The cluster state contains these, so cluster-tests/tests/cluster/released/data.rs uses the same.
dir=/tmp/understudy-released host=127.0.74.1
declare -A number=([a]=1 [b]=2 [c]=3) pid=()
members=a=$host:9501,b=$host:9502,c=$host:9503
clients=$([ -n "$one_port" ] && echo 950 || echo 940)
export UNDERSTUDY_ENDPOINTS=$host:${clients}1,$host:${clients}2,$host:${clients}3

exec 9>"$dir.lock"
flock 9
rm -rf "$dir" && mkdir "$dir" && cd "$dir"
trap 'kill -KILL "${pid[@]}" 2>/dev/null || true' EXIT

u() { "$binary" "$@" --timeout 60s; }
await() {
  for _ in $(seq 300); do "$@" >/dev/null 2>&1 && return; sleep 0.2; done
  echo "timed out: $*" >&2 && exit 1
}
start() {
  local flags=(--peer-listen "$host:950${number[$1]}" --disk-reserve 0 --site "site-$1")
  [ -z "$one_port" ] || flags=()
  "$binary" server --name "$1" --data-dir "$1" --listen "$host:$clients${number[$1]}" --initial-cluster "$members" \
    --wal-segment-size 1MiB "${flags[@]}" 2>>"$1.log" 9>&- &
  pid[$1]=$!
}
crash() { kill -KILL "${pid[$1]}" && { wait "${pid[$1]}" 2>/dev/null || true; }; unset "pid[$1]"; }
fill() { seq "$2" | sed "s|.*|{\"key\": \"$1/&\", \"value\": \"$3 &\"}|" >input && u load --format jsonl input; }
all_have() { for n in 1 2 3; do u get "$1" --eventual --endpoints "$host:$clients$n" || return; done; }
is_archived() { u status | grep -q ', 0 B not archived'; }

for name in a b c; do start $name; done
u put greeting hello
u config set history_retention=1h max_wal_senders=7 checkpoint_timeout=1s
[ -n "$one_port" ] || { mkdir repository && u config set "archive_url=file://$dir/repository" backup_keep=5; }
fill user 100 first
u put empty ''
printf '\xff\x00\xfe' | u put --hex-key 00ff00 --file -
# These fill more than one segment.
for n in 1 2 3; do head -c 400000 /dev/zero | tr '\0' "$n" | u put "large/$n" --file -; done
await compgen -G 'a/store/*.sst'
[ -n "$one_port" ] || u backup create --label first
fill user 50 second
u delete user/7
u scan -o json >at-restore-point.jsonl
[ -n "$one_port" ] || u restore-point middle

primary=$(u status -o json | grep -o '"primary":"[abc]"' | cut -d'"' -f4)
crash "$primary"
u put after/failover 1
start "$primary"
await all_have after/failover
[ -n "$one_port" ] || u backup create --label second

# The rest is only in the WAL when the servers crash.
u config set checkpoint_timeout=1h
fill order 20 third
u delete large/2
u put once 1 --if-absent --request-id 0123456789abcdef0123456789abcdef
await all_have once
u scan -o json >at-end.jsonl
[ -n "$one_port" ] || { u dump >dump.jsonl && u wal switch && await is_archived; }
kill -STOP "${pid[@]}"
for name in a b c; do crash $name; done

rm -f input ./*.log ./*/{store,raft}/LOG* ./*/wal/*.spare
tar --create --sort=name --owner=0 --group=0 --numeric-owner . | zstd -19 --long=25 --force --quiet -o "$archive"
rm -r "$dir"
