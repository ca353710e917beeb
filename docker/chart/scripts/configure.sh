# Runs after an installation, an upgrade or a rollback. The arguments are the cluster settings. USERS has NAME for each user, and
# GRANTS has NAME:ROLE for each role of a user.

# A restore may take hours. Helm's --timeout decides how long Helm waits.
until understudy status --timeout 10s; do sleep 2; done

[ $# = 0 ] || understudy config set "$@" --timeout 30s

for name in $USERS; do
  password=/etc/understudy/passwords/$name
  understudy user add "$name" --if-not-exists --new-password-file "$password" --timeout 30s
  # Setting a password ends the user's tokens, so one that works is left alone.
  understudy login --user "$name" --password-file "$password" --timeout 30s >/dev/null ||
    understudy user passwd "$name" --new-password-file "$password" --timeout 30s
done

for grant in $GRANTS; do
  understudy user grant "${grant%:*}" "${grant#*:}" --timeout 30s
done
