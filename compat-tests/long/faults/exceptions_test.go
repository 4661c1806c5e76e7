package faults

// The cells in which etched is worse than etcd on purpose.

import "regexp"

type exception struct {
	// rows is a regular expression for their names.
	rows, count string
	// allowance is how many more than etcd a cell may have.
	allowance func(k kind, etcd cell) int
	reason    string
}

var exceptions = []exception{
	{"restart-firewall|restart-wrong-certificate", "old values", whereEtcdHasNoneForJSON,
		"A hidden member serves serializable reads through JSON (decision 0171). Only as many may be old as fail or wait on etcd."},
	{"all-start-apart", "old values", whereEtcdHasNone,
		"A member that has not joined and finds no quorum serves serializable reads. Only as many may be old as fail or wait on etcd."},
	{"hanging-disk", "old values", whereEtcdHasNone,
		"A serializable read does not wait for a sync. Only as many may be old as fail or wait on etcd."},
}

func whereEtcdHasNone(_ kind, etcd cell) int { return etcd.badSerializable }

func whereEtcdHasNoneForJSON(k kind, etcd cell) int {
	if k != kinds[gateway] {
		return 0
	}
	return whereEtcdHasNone(k, etcd)
}

func allowedExcess(r row, k kind, count string, etcd cell) int {
	for _, e := range exceptions {
		if e.count == count && regexp.MustCompile(e.rows).MatchString(r.name) {
			return e.allowance(k, etcd)
		}
	}
	return 0
}
