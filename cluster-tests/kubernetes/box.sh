#!/bin/bash
# box.sh STATE COMMAND...: runs COMMAND in a box, which has namespaces and cgroups of its own, and no route out.
#
# A kubelet changes sysctls, mounts and firewall rules, and may end processes. In the box, none of that reaches the machine. When COMMAND
# or this script ends, so do all processes, mounts and links of the box. Its files are in the directory STATE, an absolute path.
set -euo pipefail
state=$1
shift

# Lists the cgroup hierarchies: the directory below /sys/fs/cgroup, the path of this process, and the controllers.
hierarchies() {
  while IFS=: read -r _ controllers path; do
    local name=${controllers#name=}
    echo "${name:-unified} $path $controllers"
  done </proc/self/cgroup
}

remove_box() {
  jobs -pr | xargs --no-run-if-empty kill -KILL
  for group in "${groups[@]}"; do
    # A cgroup is busy until its last process has ended.
    for _ in {1..100}; do
      find "$group" -depth -type d -exec rmdir {} + 2>/dev/null && break
      sleep 0.1
    done
  done
}

create_box() {
  groups=()
  trap remove_box EXIT
  while read -r name path _; do
    local parent=/sys/fs/cgroup/$name$path
    mkdir "$parent/understudy-box-$$"
    groups+=("$parent/understudy-box-$$")
    if [ "$name" = cpuset ]; then
      cp "$parent"/cpuset.{cpus,mems} "${groups[-1]}"
    fi
  done < <(hierarchies)

  (
    for group in "${groups[@]}"; do echo $BASHPID >"$group/cgroup.procs"; done
    exec env -i IN_BOX=1 PATH="$PATH" HOME="$state" setpriv --pdeathsig KILL \
      unshare --net --mount --pid --uts --ipc --cgroup --kill-child --mount-proc "$0" "$state" "$@"
  ) &
  wait $!
}

mount_cgroups() {
  umount --lazy /sys
  mount -t sysfs -o ro sysfs /sys
  mount -t tmpfs tmpfs /sys/fs/cgroup
  while read -r name _ controllers; do
    mkdir "/sys/fs/cgroup/$name"
    case $controllers in
      "") mount -t cgroup2 cgroup2 "/sys/fs/cgroup/$name" ;;
      name=*) mount -t cgroup -o "none,$controllers" cgroup "/sys/fs/cgroup/$name" ;;
      *) mount -t cgroup -o "$controllers" cgroup "/sys/fs/cgroup/$name" ;;
    esac
  done < <(hierarchies)
}

mount_directories() {
  mount -t tmpfs tmpfs /run
  for dir in var/lib var/log opt; do
    mkdir -p "$state/$dir"
    mount --bind "$state/$dir" "/$dir"
  done

  mkdir -p "$state"/etc/{upper,work}
  mount -t overlay -o "lowerdir=/etc,upperdir=$state/etc/upper,workdir=$state/etc/work" overlay /etc
  rm -f /etc/resolv.conf /etc/hosts
  echo 'nameserver 127.0.0.1' >/etc/resolv.conf
  echo '127.0.0.1 localhost node' >/etc/hosts
}

# The sysctls of the machine become read-only. The kubelet insists on six values, and finds them in plain files.
protect_sysctls() {
  for dir in vm kernel fs; do
    mount -o bind,ro /proc/sys/$dir /proc/sys/$dir
  done
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
  done
}

if [ $$ != 1 ] || [ -z "${IN_BOX:-}" ]; then
  create_box "$@"
  exit
fi

hostname node
mount_cgroups
mount_directories
protect_sysctls
mount --make-rshared /
ip link set lo up
cd "$state"
exec tini -- "$@"
