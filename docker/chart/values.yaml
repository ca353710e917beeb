# docs/operate/kubernetes.md explains how to use these values.

# The objects are named RELEASE, or RELEASE-NAMEOVERRIDE, or FULLNAMEOVERRIDE. Set one of these in a subchart, and never change it.
nameOverride: ""
fullnameOverride: ""

# No image is published: build docker/Dockerfile, and push the result to your registry.
image:
  repository: understudy
  tag: dev
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# The number of nodes with data. Change it with `helm upgrade`, which also changes the members; `kubectl scale` does not.
replicas: 3

# The setting `memory` is three quarters of the limit. A CPU limit would delay heartbeats, and so cause failovers.
resources:
  requests:
    cpu: 100m
  limits:
    memory: 2Gi

# An upgrade alone cannot change these: see "Grow the volumes" in the manual.
storage:
  size: 10Gi
  # Empty: the default StorageClass.
  className: ""

# One more member, which votes and has no data. It is for an even number of replicas.
witness:
  enabled: false
  storageSize: 1Gi
  resources:
    requests:
      cpu: 50m
    limits:
      memory: 512Mi

# Server settings, such as `log_format: json`. A change restarts the pods, one at a time.
serverSettings: {}

# Cluster settings, such as `sync_mode: required`. A change restarts nothing. A setting that you remove returns to its default.
clusterSettings:
  # Services and forwarded ports lead to any node.
  forward_to_primary: "on"

tls:
  # This and the source cannot be changed after the installation.
  enabled: true
  # Who makes the certificate that the members share: helm, cert-manager, or secret (you do).
  source: helm
  # With the source `secret`: a Secret with tls.crt, tls.key and ca.crt. Every certificate of that CA counts as a member's.
  memberSecret: ""
  # More DNS names and IP addresses for the certificates, such as those of a load balancer.
  extraHosts: []
  extraIPs: []
  # Another certificate for the ports of clients: a Secret with tls.crt, tls.key and ca.crt, or an issuer of cert-manager.
  publicSecret: ""
  publicIssuerRef: {}
  # A Secret whose ca.crt signs the client certificates of users. Without it, users have only passwords.
  userCaSecret: ""

auth:
  # Access control, with the user `admin`. It needs TLS, and cannot be changed after the installation.
  enabled: true
  # A Secret with the admin's `password`. Empty: the chart makes the Secret RELEASE-user-admin.
  adminSecret: ""
  # More users, such as `shop: {roles: [readwrite]}`. The password is in the Secret that `secret` names, or else in RELEASE-user-NAME.
  # In the name of that Secret, "-" replaces "_", "." and "@". A role that you take from a user is revoked, but no user is removed.
  users: {}
  # Roles besides the built-in ones, such as `orders: {grants: [{prefix: orders/, read: true, write: true}]}`.
  roles: {}

backup:
  # s3://BUCKET/PREFIX, the same with az:// or gs://, or file:///DIRECTORY on a shared volume. Empty: no archive and no backups.
  url: ""
  # A cron expression, in UTC.
  schedule: "0 2 * * *"
  keep: 7

# Creates the cluster from a repository. These values have no effect on a cluster that exists.
restore:
  url: ""
  # Required with the url. `replace` fences the old cluster and takes its place; `copy` does not affect it.
  intent: ""
  # Replaces the old cluster although the new one may lack later commits, for example in a second restore.
  allowDataLoss: false
  # The cluster to restore, if the repository has several.
  systemId: ""
  # A time in RFC 3339, or the name of a restore point. Without either, everything is restored.
  toTime: ""
  toName: ""

# Runs one server that follows the archive of another cluster, until you promote it. It needs replicas=1.
standbyOf:
  url: ""
  # The cluster to follow, if the repository has several.
  systemId: ""

# For the loss of half of the volumes or more: see "Recover from one volume" in the manual.
recovery:
  # The pod whose volume becomes the new cluster. After the recovery, it has no effect.
  survivor: ""
  # Stops all servers, and mounts that volume in the pod SURVIVOR-recovery.
  stopped: false

# Each of these turns off a check before an upgrade.
upgrade:
  # Restarts pods although the cluster then loses its majority, because another member is down, or although it cannot be checked.
  allowOutage: false
  # For tools such as Argo CD, where the chart cannot see that you have deleted the StatefulSet to change its storage.
  allowNewStorage: false
  # For the same tools, where the chart makes its CA and its passwords again in each rendering. Set it only if the tool keeps the
  # installed ones: nothing else has the password of the admin.
  allowNewSecrets: false

# Encrypts the repository of backup.url, which must be new or already encrypted. With a key, that of restore or standbyOf must be encrypted too.
encryption:
  # A Secret whose `key.txt` is a file that age-keygen has written. Keep a copy elsewhere: without it, nothing can be restored.
  secret: ""

# For a repository in S3. The variables of Azure and Google come from extraEnvFrom.
s3:
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Empty: the credentials of the service account or the machine.
  secret: ""
  region: ""
  # Another service than Amazon's.
  endpoint: ""

services:
  client:
    type: ClusterIP
    annotations: {}
  etcd:
    type: ClusterIP
    annotations: {}
  console:
    type: ClusterIP
    annotations: {}

# Objects for the Prometheus Operator.
monitoring:
  serviceMonitor: false
  alerts: false
  # The labels by which your Prometheus selects them.
  labels: {}

# Admits only members to the peer port.
networkPolicy:
  enabled: false
  # Who else may reach the other ports, as in `from` of a NetworkPolicy. The default is every pod of the namespace.
  clients:
    - podSelector: {}

# `required` leaves a pod pending rather than put two members on one host, or spread them unevenly over zones.
spread:
  hosts: preferred
  zones: preferred

# A rolling update waits this long after each pod, so that more DNS caches have its new address.
minReadySeconds: 5

clusterDomain: cluster.local

# An existing ServiceAccount, for all pods but the hooks before an upgrade or a rollback. Empty: the chart makes one, with these annotations.
serviceAccountName: ""
serviceAccountAnnotations: {}

# For every pod.
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# The servers get it in addition to `spread`. Other pods get only its nodeAffinity.
affinity: {}

# For the servers: for example the credentials of a cloud, or a shared volume for backups.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# Overrides for the pods of the Jobs and of `helm test`, for example to keep out a sidecar. They ask Istio and Linkerd for a native one.
jobs:
  podAnnotations: {}
  podLabels: {}
  # Empty: they request 10m and 32Mi, and are limited to 256Mi and to the CPU limit of the servers.
  resources: {}

# Where the platform assigns the ids, set these three to null.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
