# Installs the host's release of Debian and its kernel in ./tree, so that programs of the host run there too.
set -eu
suite=$(. /etc/os-release; echo "$VERSION_CODENAME")
mirror=$(apt-get indextargets --format '$(REPO_URI)' "Release: $suite" 'Origin: Debian' | head -1)
packages=systemd,systemd-sysv,dbus,kmod,iproute2,busybox-static,e2fsprogs,xfsprogs,btrfs-progs,dmsetup
packages=$packages,etcd-server,containerd,runc,iptables,containernetworking-plugins
debootstrap --variant=minbase --include=$packages "$suite" tree "$mirror"
rm tree/var/cache/apt/archives/*.deb

# The kernel is only unpacked: its installation would make a large initial file system, which is slow to boot.
apt-get download "$(apt-cache depends linux-image-cloud-amd64 | awk '/Depends/ { print $2; exit }')"
dpkg-deb --fsys-tarfile linux-image-*.deb | tar -x --keep-directory-symlink -C tree
rm linux-image-*.deb
chroot tree depmod "$(ls tree/lib/modules)"
