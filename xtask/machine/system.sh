# Makes the files vmlinuz, initrd and root.img of the Debian in the folder $1.
set -eu
cp -a "$1" tree
cp tree/boot/vmlinuz-* vmlinuz

mkdir -p initial/dev initial/new
cp tree/bin/busybox initial/
modules=$(chroot tree modprobe -S "$(ls tree/lib/modules)" -a --show-depends virtio_pci virtio_blk virtio_net ext4 |
    awk '$1 == "insmod" && !seen[$2]++ { print $2 }')
{
    echo '#!/busybox sh'
    for module in $modules; do
        cp "tree$module" initial/
        echo "/busybox insmod /${module##*/}"
    done
    # The kernel's command line sets `access` and `first`.
    echo '/busybox mount -t devtmpfs dev /dev'
    echo '/busybox mount -t ext4 -o $access /dev/vda /new'
    echo '/busybox mount -t ext4 -o ro /dev/vdb /new/opt'
    echo '/busybox mount --move /dev /new/dev'
    echo 'exec /busybox switch_root /new $first'
} >initial/init
chmod +x initial/init
(cd initial && find . | ./busybox cpio -o -H newc) >initrd

install "$(dirname "$0")/inside/agent" tree/usr/local/sbin/
printf '%s\n' '[Service]' ExecStart=/usr/local/sbin/agent '[Install]' WantedBy=multi-user.target \
    >tree/etc/systemd/system/agent.service
chroot tree systemctl enable agent
chroot tree systemctl disable containerd etcd
chroot tree systemctl mask getty.target timers.target e2scrub_reap.service systemd-logind.service
echo guest >tree/etc/hostname
echo '127.0.0.1 localhost guest' >tree/etc/hosts
: >tree/etc/resolv.conf
: >tree/etc/apt/sources.list
mke2fs -q -t ext4 -E lazy_itable_init=0 -d tree root.img 12G
rm -r tree initial
