# A sample for `etched --config-file etched.yaml`. The keys are etcd's. With a config file, the server ignores all other
# flags and their variables. Remove the # before a key to use it.
#
# For the systemd unit, copy this file to /etc/etched.yaml, and put ETCD_CONFIG_FILE=/etc/etched.yaml into /etc/etched.env.
#
# Most keys have the name of their flag. Those of TLS are in sections, and have no effect at the top level. The server
# warns about each key that has no effect.

name: default
# The systemd unit keeps its data here, and allows no other folder. Without the unit, choose any folder.
data-dir: /var/lib/etched

# Several URLs are one text, with commas between them. For TLS, write https.
listen-client-urls: http://localhost:2379
advertise-client-urls: http://localhost:2379
listen-peer-urls: http://localhost:2380
initial-advertise-peer-urls: http://localhost:2380

# Only the first start reads these. A member that was added to a running cluster needs the state `existing`.
#initial-cluster: default=http://localhost:2380
#initial-cluster-state: new

# Bytes, without a unit: this is 8 GiB.
#quota-backend-bytes: 8589934592

# These two are in milliseconds.
#heartbeat-interval: 100
#election-timeout: 1000

# This is text, so a plain number needs quotes.
#auto-compaction-retention: "8h"

# All other durations are in nanoseconds: this is five seconds.
#watch-progress-notify-interval: 5000000000

# TLS for clients. With the last two keys, each client needs a certificate of this CA.
#client-transport-security:
#  cert-file: /etc/etched/server.crt
#  key-file: /etc/etched/server.key
#  client-cert-auth: true
#  trusted-ca-file: /etc/etched/ca.crt

# TLS between members. These keys are the flags --peer-..., without that prefix. Members need a CA of their own:
# each certificate of this CA gives access to all data, without a login.
#peer-transport-security:
#  cert-file: /etc/etched/peer.crt
#  key-file: /etc/etched/peer.key
#  client-cert-auth: true
#  trusted-ca-file: /etc/etched/peer-ca.crt

#log-level: info
#log-outputs: [stderr]
