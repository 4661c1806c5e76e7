apiVersion: v2
name: etched
description: A key-value store with the API of etcd, for applications in Kubernetes
type: application
# The version of etched, and the tag of the image if the values name none.
version: 0.1.3
# The etcd that etched speaks as.
appVersion: 3.7.5
