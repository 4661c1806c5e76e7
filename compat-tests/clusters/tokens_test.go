package clusters

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	. "etched.local/compat-tests/support/harness"
)

// Clients log in once and then go from member to member: their streams cannot log in again.
func TestATokenOfOneMemberIsGoodAtEach(t *testing.T) {
	t.Parallel()
	members := StartCluster(t, []Kind{Etcd, Etched, Etched}, StableLeader).Members
	c := client(t, members[0])
	_, added := c.UserAdd(soon(t), "root", "secret")
	_, made := c.RoleAdd(soon(t), "root")
	_, granted := c.UserGrantRole(soon(t), "root", "root")
	_, enabled := c.AuthEnable(soon(t))
	for _, err := range []error{added, made, granted, enabled} {
		require.NoError(t, err)
	}
	for _, gives := range members {
		conn := gives.Dial(t)
		var token string
		Eventually(t, "a login", func() bool {
			answer, err := pb.NewAuthClient(conn).Authenticate(soon(t), &pb.AuthenticateRequest{Name: "root", Password: "secret"})
			if err == nil {
				token = answer.Token
			}
			return err == nil
		})
		for _, takes := range members {
			kv := pb.NewKVClient(takes.Dial(t))
			ctx := metadata.AppendToOutgoingContext(soon(t), rpctypes.TokenFieldNameGRPC, token)
			// A follower of etcd's may be behind the login by an entry, and says so.
			Eventually(t, fmt.Sprintf("that %s takes what %s gave", takes.Kind, gives.Kind), func() bool {
				_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
				return err == nil
			})
		}
	}
}
