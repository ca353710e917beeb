#!/usr/bin/env bash
# Runs clusters with BINARY, which is 0.7.0 or later, and packs what they have stored into ARCHIVE. See docs/internals/contributing.md.
#
#   a, b, c      the data directories of a restored cluster with access control, after a crash
#   secure       the data directory of a cluster that was created with its admin, and set up by `apply`; a user owns a slot
#   sole, spare  the data directories of a sole voter and its non-voter, after their votes have moved
#   source       the data directory of the cluster to which they subscribe
#   repository   the backups, the WAL and the users of the restored cluster and of its ancestor
#   demoted      the data directory of a cluster that has moved to `replaced`, which `successor` has then replaced
#   standby      the data directory of a server that follows the archive of `successor`
#   unstarted    the result of a restore from that archive
#   encrypted    the repository of these three clusters, with its notes; `key.txt` opens it
#   dump.jsonl   a dump of the restored cluster
#   other files  the password of all users, the system ids, and what commands have printed
set -euo pipefail
[ $# -eq 2 ] || { echo "usage: $0 BINARY ARCHIVE.tar.zst" >&2; exit 2; }
binary=$(realpath "$1")
archive=$(realpath "$2")

# The cluster state contains these, so cluster-tests/tests/cluster/compatibility/released/fixture.rs uses the same.
shared=/tmp/understudy-released
host=127.0.74.1
declare -A number=([a]=1 [b]=2 [c]=3 [source]=4 [gone]=5 [secure]=6 [demoted]=7 [replaced]=8 [successor]=9 [standby]=0)
number+=([sole]=7 [spare]=8)
declare -A pid=()

unset "${!UNDERSTUDY_@}"
export UNDERSTUDY_ENDPOINTS=$host:9401,$host:9402,$host:9403

u() { "$binary" "$@" --timeout 60s --user admin --password-file password; }
at_source() { "$binary" "$@" --timeout 60s --endpoints "$host:9404"; }
is_reseeded() { [ -d "$1/damaged/store" ] && [ -z "$(status_field reseed)" ]; }
status_field() { u status -o json | grep -o "\"$1\":\"[^\"]*\"" | sed -n 1p | cut -d'"' -f4; }
fill() { seq "$2" | sed "s|.*|{\"key\": \"$1/&\", \"value\": \"$3 &\"}|" | u load --format jsonl -; }
all_have() { for n in 1 2 3; do u get "$1" --eventual --endpoints "$host:940$n" || return; done; }
restore() { "$binary" restore --from "file://$shared/repository" --system-id "$(<"$1.id")" --to-name "${@:2}"; }
at() { "$binary" "${@:2}" --timeout 60s --endpoints "$host:940${number[$1]}"; }
with_key() { "$binary" "$@" --from "file://$shared/encrypted" --archive-key-file key.txt; }
is_fenced() { { at "$1" status -o json || true; } | grep -q '"writable":false'; }

await() {
  for _ in $(seq 300); do
    "$@" >/dev/null 2>&1 && return
    sleep 0.2
  done
  echo "timed out: $*" >&2
  exit 1
}

start() {
  "$binary" server --name "$1" --data-dir "$1" --listen "$host:940${number[$1]}" --peer-listen "$host:950${number[$1]}" \
    --wal-segment-size 1MiB --disk-reserve 0 --allow-open-peer-port --site "site-$1" "${@:2}" 2>>"$1.log" 9<&- &
  pid[$1]=$!
}

crash() {
  kill -KILL "${pid[$1]}"
  wait "${pid[$1]}" 2>/dev/null || true
  unset "pid[$1]"
}

# Makes a user, a key with a TTL, a lease, a prepared transaction, a slot and a subscription, all named after the stage $1.
# A TTL of one day is enough, because the cluster clock stands still while no server runs.
use_features() {
  u role add "$1" --prefix "ttl/$1" --read
  u user add "$1" --role "$1" --new-password-file password
  u user limit "$1" --requests 1000
  u user durability "$1" remote_apply

  u slot create "$1" --prefix "ttl/$1"
  u put "ttl/$1" 1 --ttl 1d
  u put "leased/$1" 1 --lease "$(u lease grant 1d)"
  u prepare "$1" if missing "prepared/$1" then put "prepared/$1" 1
  u incr counter

  at_source put "copied/$1/early" 1
  u subscription create "$1" --from "$host:9404" --prefix "copied/$1/" --wait
  at_source put "copied/$1/late" 1
  u subscription wait --name "$1"
}

# Gives the cluster of the node $1 a backup, and later commits in the archive up to the restore point $1.
use_site() {
  at "$1" put "$1/in-backup" 1
  at "$1" backup create --label "$1"
  at "$1" put "$1/in-wal" 1
  at "$1" scan -o json >"at-$1.jsonl"
  at "$1" restore-point "$1"
  at "$1" wal switch
  at "$1" status -o json | grep -o '"system_id":"[^"]*"' | sed -n 1p | cut -d'"' -f4 >"$1.id"
  await with_key restore --system-id "$(<"$1.id")" --to-name "$1" --dry-run
}

follow() {
  start "$1" --standby-of "file://$shared/encrypted" --system-id "$(<"$2.id")" --archive-key-file key.txt
  await at "$1" get "$2/in-wal" --eventual
}

[ -d "$shared" ] || mkdir -m 777 "$shared"
exec 9<"$shared"
flock 9
dir=$(mktemp -d "$shared/work.XXXXXX")
cd "$dir"
trap 'kill -KILL "${pid[@]}" 2>/dev/null || true; rm -f "$shared"/{repository,encrypted}' EXIT
for name in repository encrypted; do
  mkdir $name
  ln -sfT "$dir/$name" "$shared/$name"
done
(umask 077 && echo only-for-this-test >password)

start secure --initial-cluster "secure=$host:9506" --initial-admin admin --initial-admin-password-file password
u put greeting hello --endpoints "$host:9406"
cat >applied.toml <<'END'
cluster.backup_keep = 3
roles.shop.grants = [{ prefix = "shop/", read = true }, { prefix = "greeting", read = true }]
users.app = { roles = ["shop", "monitor"], password_file = "password" }
END
u apply applied.toml --endpoints "$host:9406"
printf 'owner = "team"\ncluster.max_wal_senders = 9\n' >owned.toml
u apply owned.toml --endpoints "$host:9406"
at secure slot create owned --prefix shop/ --user app --password-file password
crash secure

start sole --initial-cluster "sole=$host:9507"
start spare --join "$host:9507" --non-voter
at sole status --wait-for spare
at sole put greeting hello
await at spare get greeting --eventual
for votes in yes no; do at sole members set-vote spare $votes; done
at sole switchover --to spare
await at spare switchover --to sole
for name in sole spare; do crash $name; done

# A cluster moves to another site, and is replaced there. The key changes on the way.
age-keygen -o key.txt
age-keygen -o new-key.txt
start demoted --initial-cluster "demoted=$host:9507" --archive-key-file key.txt
at demoted put greeting hello
at demoted config set "archive_url=file://$shared/encrypted" archive_encryption=on
use_site demoted
with_key backup rekey --recipient "$(age-keygen -y new-key.txt)"
mv new-key.txt key.txt
with_key backup rekey

follow replaced demoted
at demoted demote
at replaced promote
use_site replaced

with_key restore --system-id "$(<replaced.id)" --data-dir successor --replace
start successor --archive-key-file key.txt
use_site successor
await is_fenced replaced

follow standby successor
with_key restore --system-id "$(<successor.id)" --data-dir unstarted --copy
for name in demoted replaced successor standby; do crash $name; done

# The ancestor has one node.
start source --initial-cluster "source=$host:9504"
start a --initial-cluster "a=$host:9501"
u put greeting hello
u config set history_retention=1h max_wal_senders=7 checkpoint_timeout=1s "archive_url=file://$shared/repository" backup_keep=5
u user add admin --role admin --new-password-file password
echo 'host all,+replication,+admin 127.0.0.0/8 password' | u access set-hosts -
u access enable
u backup create --label ancestor
use_features restored
u scan -o json >at-restore.jsonl
u restore-point restored
u put undone/by/restore 1
u wal switch
status_field system_id >ancestor.id
await restore ancestor restored --dry-run
crash a

# The restored cluster grows to three nodes.
rm -r a
restore ancestor restored --data-dir a --replace --bump-revision 1000000000000
start a
for name in b c; do
  start $name --join "$host:9501"
  u status --wait-for $name
done
status_field system_id >cluster.id

# A removed name is admitted again, and a member is seeded again.
start gone --join "$host:9501"
u status --wait-for gone
u members remove gone
crash gone
rm -r gone
await u members admit gone
await u members reseed c
await is_reseeded c
u status --wait-for c
rm -r c/damaged

u config set etcd_version=3.5.16
u role add system:reader --prefix greeting --read
u user add system:apiserver --role system:reader --new-password-file password
at_source put copied/resynced/key 1
u subscription create resynced --from "$host:9404" --prefix copied/resynced/ --wait
u subscription resync resynced --wait

use_features stored
u slot create physical
fill user 100 first
u put empty ''
printf '\xff\x00\xfe' | u put --hex-key 00ff00 --file -
# These fill more than one segment.
for n in 1 2 3; do head -c 400000 /dev/zero | tr '\0' "$n" | u put "large/$n" --file -; done
u backup create --label first
fill user 50 second
u delete user/7
u scan -o json >at-restore-point.jsonl
u restore-point middle

primary=$(status_field primary)
crash "$primary"
u put after/failover 1
start "$primary"
await all_have after/failover
u backup create --label second

# The rest is only in the WAL when the servers crash.
u config set checkpoint_timeout=1h
use_features logged
fill order 20 third
u delete large/2
u undo --apply "$(u put order/1 mistake | grep -o '[0-9A-F]*/[0-9A-F]*@[0-9]*')"
u verify
u changes --prefix order/ -o json >changes.jsonl
u put once 1 --if-absent --request-id 0123456789abcdef0123456789abcdef
await all_have once
u scan -o json >at-end.jsonl
u access show -o json >access.json
u dump >dump.jsonl
u restore-point end
u wal switch
await restore cluster end --dry-run

# This key expires after the next start.
u slot create brief --key brief
u put brief 1 --ttl 3s
kill -STOP "${pid[@]}"
for name in a b c source; do crash $name; done

rm -f ./*.log ./*/{store,raft}/LOG* ./*/wal/*.spare
tar --create --format=gnu --hard-dereference --sort=name --owner=0 --group=0 --numeric-owner . |
  zstd -19 --long=25 --force --quiet -o "$archive"
rm -r "$dir"
