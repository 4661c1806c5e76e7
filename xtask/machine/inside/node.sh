# Starts containerd and the kubelet. The file /run/kubeconfig exists already.
modprobe -a overlay veth bridge
echo 1 >/proc/sys/net/ipv4/ip_forward
mkdir -p /etc/cni/net.d /run/manifests
cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pause:1"
  disable_apparmor = true
  cni.bin_dir = "/usr/lib/cni"
END
cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "isGateway": true,
  "ipam": {"type": "host-local", "subnet": "198.51.100.0/24", "routes": [{"dst": "192.0.2.0/24"}]}}]}
END
cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
staticPodPath: /run/manifests
enableServer: false
authentication: {webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
clusterDNS: [192.0.2.1]
clusterDomain: cluster.local
END
systemctl start containerd
for image in /opt/*.tar; do
    ctr --namespace=k8s.io images import "$image"
done
systemd-run --quiet --unit=kubelet --setenv=GOGC=400 /opt/kubelet --config=/run/kubelet.yaml --kubeconfig=/run/kubeconfig \
    --node-ip=192.0.2.2 --housekeeping-interval=60s
# On a busy host, the loops of the kubelet would starve the pods. A switch between processes is slow under emulation.
echo NO_WAKEUP_PREEMPTION >/sys/kernel/debug/sched/features
echo 20000000 >/sys/kernel/debug/sched/min_granularity_ns
echo 100000000 >/sys/kernel/debug/sched/latency_ns
systemctl set-property --runtime system.slice CPUWeight=20
