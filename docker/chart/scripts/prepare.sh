# Runs before an upgrade or a rollback changes any pod. MEMBERS and SETTINGS have the names that the new revision wants, and
# OLD_MEMBERS and OLD_SETTINGS those of the installed one.

contains() {
  case " $1 " in *" $2 "*) return 0 ;; *) return 1 ;; esac
}

# All pods read one file. With an invalid setting in it, none of them could start again.
printf '%s\n' "$SETTINGS_TOML" | understudy config check /dev/stdin

# Some tools also run this hook before the installation.
[ -n "${OLD_MEMBERS:-}" ] || exit 0

if ! understudy status --timeout 15s; then
  # This upgrade may be what repairs the cluster.
  [ "$MEMBERS" != "$OLD_MEMBERS" ] || exit 0
  echo "cannot change the members while the cluster accepts no writes; repair it first, with the same number of replicas" >&2
  exit 1
fi

present=$(understudy members list --output json --timeout 30s)
for name in $(echo "$present" | grep -oE "\"$RELEASE-(witness-)?[0-9]+\"" | grep -oE '[^"]+'); do
  contains "$MEMBERS" "$name" || understudy members remove "$name" --if-exists --timeout 2min
done
understudy members admit $MEMBERS --timeout 30s

for name in $OLD_SETTINGS; do
  contains "$SETTINGS" "$name" || dropped="${dropped:-} $name"
done
[ -z "${dropped:-}" ] || understudy config reset $dropped --timeout 30s
