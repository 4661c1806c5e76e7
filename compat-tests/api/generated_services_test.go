package api

import (
	"bytes"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/protobuf/encoding/protowire"

	. "etched.local/compat-tests/support/harness"
)

// tonic has its own decoder, error texts and limit of 4 MiB. A client must notice none of them.
func TestGeneratedServicesDecodeRequestsLikeEtcd(t *testing.T) {
	OnBoth(t, func(c *Case) {
		const unknownField = 1000
		large := protowire.AppendBytes(protowire.AppendTag(nil, unknownField, protowire.BytesType), make([]byte, 5<<20))
		name := []byte{0x0a, 0x01, 'n'}
		for _, call := range []struct {
			path string
			body []byte
		}{
			{"/etcdserverpb.Auth/RoleList", nil},
			{"/etcdserverpb.Cluster/MemberList", nil},
			{"/etcdserverpb.Maintenance/Alarm", nil},
			{"/v3lockpb.Lock/Unlock", name},
			{"/v3electionpb.Election/Resign", append([]byte{0x0a, 0x06, 0x12, 0x01, 'k'}, name...)},
		} {
			invoke := func(extra []byte, options ...grpc.CallOption) error {
				var response []byte
				options = append(options, grpc.ForceCodec(BytesCodec{}), grpc.MaxCallSendMsgSize(8<<20))
				return c.Conn.Invoke(c.Context(), call.path, slices.Concat(call.body, extra), &response, options...)
			}
			deep := slices.Concat(bytes.Repeat([]byte{0xfb, 0x01}, 200), bytes.Repeat([]byte{0xfc, 0x01}, 200))
			require.NoError(c, invoke([]byte{0x0d, 1, 2, 3, 4}), "%s: another wire type", call.path)
			require.NoError(c, invoke(deep), "%s: deep groups", call.path)
			require.NoError(c, invoke(large), "%s: 5 MiB", call.path)
			require.NoError(c, invoke(nil, grpc.UseCompressor(gzip.Name)), "%s: gzip", call.path)
			c.Note(call.path, exchange(c, grpcFields(call.path), message(0, []byte{0x0a, 0xff})))
		}
		c.Note("Observe", exchange(c, grpcFields("/v3electionpb.Election/Observe"), message(0, []byte{0x0a, 0xff})))
	}, "--max-request-bytes", "6000000")
}
