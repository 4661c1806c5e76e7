package clusters

import (
	"testing"

	. "etched.local/compat-tests/support/harness"
)

//test:long
func TestScriptRestoresALiveCopyWithItsHistory(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		runAdminScript(t, Etched, `
. @{Bootstrap}
first=$(etcdctl put copied first -w fields | sed -n 's/^"Revision" : //p')
etcdctl put copied second
etchedutl migrate --from https://10.0.0.1:2379 --snapshot-file copy.db | grep 'the copy is complete'
etcdctl put copied later
sh cluster/manage.sh restore copy.db 0
serves 3
etcdctl get copied | grep -x second
etcdctl get copied --rev $first | grep -x first
`)
	})
}
