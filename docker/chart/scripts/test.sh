# `helm test`: every member has caught up, and a write through the Service can be read.

for name in $MEMBERS; do
  understudy status --wait-for "$name" --timeout 1min >/dev/null
done
understudy status --timeout 30s

read -r id </proc/sys/kernel/random/uuid
understudy put "helm-test/$id" "$id" --ttl 1min --endpoints "$SERVICE" --timeout 30s
[ "$(understudy get "helm-test/$id" --endpoints "$SERVICE" --timeout 30s)" = "$id" ]
understudy delete "helm-test/$id" --endpoints "$SERVICE" --timeout 30s
