// Takes the place of etcd's server module in the module above. It must compile with the gate's Go, which vets it.
module go.etcd.io/etcd/server/v3

go 1.27.0
