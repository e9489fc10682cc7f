#!/usr/bin/env bash
# The first process in the lab's new namespaces: prepares mounts and the network, then waits. See namespaces.py.
set -euo pipefail
folder=$1
address=$2
[ $$ = 1 ] || { echo "this script runs only as the first process of a lab" >&2; exit 1; }

hostname lab
mkdir "$folder/home"

# Show the lab's own network devices, and its cgroups as the root.
mount -t sysfs sysfs /sys
mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
while IFS=: read -r _ controllers _; do
    if [ -z "$controllers" ]; then
        mount --mkdir -t cgroup2 cgroup2 /sys/fs/cgroup/unified
    else
        mount --mkdir -t cgroup -o "$controllers" cgroup "/sys/fs/cgroup/${controllers#name=}"
    fi
done </proc/self/cgroup

# Hide the sockets of this machine's own engines, and catch all writes to system folders.
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /dev/shm
mkdir /run/lock
for name in etc opt usr var; do
    overlay=$folder/overlays/$name
    mkdir -p "$overlay/upper" "$overlay/work"
    mount -t overlay -o "lowerdir=/$name,upperdir=$overlay/upper,workdir=$overlay/work" overlay "/$name"
done
# The engines use overlays themselves, which can't be stacked on another overlay.
for name in containerd containers docker kubelet; do
    mkdir -p "$folder/engines/$name"
    mount --mkdir --bind "$folder/engines/$name" "/var/lib/$name"
done

# These kernel settings apply to the whole machine. The kubelet and dockerd insist on writing some, and get copies.
for name in fs kernel vm; do
    mount --bind -o ro "/proc/sys/$name" "/proc/sys/$name"
done
for setting in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops} kernel/keys/root_max{keys,bytes}; do
    copy=/run/sysctl-${setting##*/}
    cat "/proc/sys/$setting" >"$copy"
    mount --bind "$copy" "/proc/sys/$setting"
done
mount --make-rshared /

ip link set lo up
ip link add lab0 type bridge
ip address add "$address/24" dev lab0
ip link set lab0 up
echo 1 >/proc/sys/net/ipv4/ip_forward
rm -f /etc/hosts /etc/resolv.conf
printf '127.0.0.1 localhost\n%s lab\n' "$address" >/etc/hosts
echo "nameserver $address" >/etc/resolv.conf

touch "$folder/started"
exec catatonit -P
