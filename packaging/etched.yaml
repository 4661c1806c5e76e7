# A sample configuration file for `etched --config-file etched.yaml`. It uses the same keys as etcd. When a
# configuration file is given, the server ignores all other flags and their environment variables. Uncomment a key to
# use it.
#
# To use this file with the systemd unit, copy it to /etc/etched.yaml, and add ETCD_CONFIG_FILE=/etc/etched.yaml to
# /etc/etched.env.
#
# Most keys are named after their flag. TLS keys belong in the sections shown below, and have no effect at the top level.
# The server logs a warning for each key that has no effect.

name: default
# The systemd unit can write only to this directory. Without the unit, you can choose any directory.
data-dir: /var/lib/etched

# Write multiple URLs as one comma-separated string. For TLS, use https.
listen-client-urls: http://localhost:2379
advertise-client-urls: http://localhost:2379
listen-peer-urls: http://localhost:2380
initial-advertise-peer-urls: http://localhost:2380

# These keys apply only to the first start. For a member that joins a running cluster, set the state to `existing`.
#initial-cluster: default=http://localhost:2380
#initial-cluster-state: new

# The quota is in bytes, without a unit. This example is 8 GiB.
#quota-backend-bytes: 8589934592

# These two values are in milliseconds.
#heartbeat-interval: 100
#election-timeout: 1000

# This value is a string, so a plain number needs quotes.
#auto-compaction-retention: "8h"

# All other durations are in nanoseconds. This example is five seconds.
#watch-progress-notify-interval: 5000000000

# TLS for clients. The last two keys require each client to present a certificate signed by this CA.
#client-transport-security:
#  cert-file: /etc/etched/server.crt
#  key-file: /etc/etched/server.key
#  client-cert-auth: true
#  trusted-ca-file: /etc/etched/ca.crt

# TLS between members. These keys correspond to the --peer-... flags. Use a separate CA for members, because any
# certificate signed by this CA grants access to all data without further authentication.
#peer-transport-security:
#  cert-file: /etc/etched/peer.crt
#  key-file: /etc/etched/peer.key
#  client-cert-auth: true
#  trusted-ca-file: /etc/etched/peer-ca.crt

#log-level: info
#log-outputs: [stderr]
