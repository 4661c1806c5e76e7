package api

// Clients, files and settings that were made for another release than etcd 3.7.

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

func startEtcd35AndEtched(t *testing.T, flags ...string) (etcd, etched *Server) {
	t.Helper()
	t.Parallel()
	NeedsEtched(t)
	Needs(t, "etcd-3.5")
	return Start(t, "etcd-3.5", flags...), Start(t, Etched, flags...)
}

func TestGatewayErrorFieldsMatchEtcd35(t *testing.T) {
	etcd, etched := startEtcd35AndEtched(t, "--max-request-bytes=1000")
	fields := func(s *Server, path, body string) (fields map[string]any) {
		response, err := http.Post(s.URL()+"/v3/"+path, "application/json", strings.NewReader(body))
		require.NoError(t, err)
		defer response.Body.Close()
		require.NoError(t, json.NewDecoder(response.Body).Decode(&fields))
		require.Contains(t, fields, "error")
		return fields
	}
	for path, body := range map[string]string{
		"auth/authenticate": `{"name":"a","password":"b"}`,
		"kv/put":            `{"key":"YQ==","lease":7}`,
		"kv/range":          `{"key":"YQ==","revision":9}`,
	} {
		require.Equal(t, fields(etcd, path, body), fields(etched, path, body), path)
	}
	large := `{"create_request":{"key":"` + strings.Repeat("YWFh", 200_000) + `"}}`
	require.Subset(t, fields(etched, "watch", large)["error"],
		map[string]any{"code": 8.0, "grpc_code": 8.0, "http_code": 429.0, "http_status": "Too Many Requests"})
}

func TestKeysOnlyReturnsLeasesLikeEtcd35(t *testing.T) {
	etcd, etched := startEtcd35AndEtched(t)
	leases := []int64{0, 7, 1 << 40, 1<<63 - 1}
	ranges := func(s *Server) (results [][]*mvccpb.KeyValue) {
		conn := s.Dial(t)
		kv := pb.NewKVClient(conn)
		for _, id := range leases[1:] {
			_, err := pb.NewLeaseClient(conn).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: id, TTL: 3600})
			require.NoError(t, err)
		}
		// The keys take 2 MB, so etched sends them in several windows. Then half of them get another lease.
		// The transactions are small, because etcd 3.5 logs all keys of a slow one before it responds.
		for batch := range 30 {
			round, first, txn := batch/10, batch%10*10, TxnOf()
			for i := first; i < first+10; i++ {
				request := &pb.PutRequest{Key: fmt.Appendf(nil, "%010000d", 2*i+round%2), Value: []byte("v"), Lease: leases[(i+round)%4]}
				txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: request}})
			}
			_, err := kv.Txn(t.Context(), txn)
			require.NoError(t, err)
		}
		for _, request := range []*pb.RangeRequest{{}, {Limit: 5}, {Revision: 21}, {SortOrder: pb.RangeRequest_DESCEND}} {
			request.Key, request.RangeEnd, request.KeysOnly = []byte("0"), []byte("1"), true
			plain, err := kv.Range(t.Context(), request)
			require.NoError(t, err)
			txn, err := kv.Txn(t.Context(), TxnOf(OpGetWith(request), OpPut("other", "v")))
			require.NoError(t, err)
			results = append(results, plain.Kvs, txn.Responses[0].GetResponseRange().Kvs)
		}
		return results
	}
	want := ranges(etcd)
	require.NotZero(t, want[0][0].Lease)
	for i, kvs := range ranges(etched) {
		require.True(t, proto.Equal(&pb.RangeResponse{Kvs: want[i]}, &pb.RangeResponse{Kvs: kvs}), "response %d", i)
	}
}

func TestCRLIsReadAsPEMOrDER(t *testing.T) {
	ca, file := NewAuthority(t), filepath.Join(t.TempDir(), "crl")
	server, clients := ca.Sign(t, "server", "127.0.0.1"), []Pair{ca.Sign(t, "0"), ca.Sign(t, "1"), ca.Sign(t, "2")}
	der := func(client int) []byte {
		list, err := os.ReadFile(ca.Revoke(t, clients[client]))
		require.NoError(t, err)
		return list
	}
	text := func(client int) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: der(client)}))
	}
	replace := func(list string) {
		require.NoError(t, os.WriteFile(file+".new", []byte(list), 0o600))
		require.NoError(t, os.Rename(file+".new", file))
	}
	refusedClients := func(s *Server) (names string) {
		for i, pair := range clients {
			client := http.Client{Transport: &http.Transport{TLSClientConfig: ca.Trusting(t, pair), DisableKeepAlives: true}}
			if response, err := client.Get("https://" + s.Client + "/version"); err != nil {
				names += fmt.Sprint(i)
			} else {
				response.Body.Close()
			}
		}
		return names
	}
	replace(text(0))
	etcd, etched := startEtcd35AndEtched(t, "--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>", "--client-cert-auth",
		"--cert-file", server.CertFile, "--key-file", server.KeyFile, "--trusted-ca-file", ca.File, "--client-crl-file", file)
	require.Equal(t, "0", refusedClients(etcd))
	require.Equal(t, "0", refusedClients(etched))
	certificate, err := os.ReadFile(ca.File)
	require.NoError(t, err)
	for _, step := range []struct{ name, list, want string }{
		{"DER", string(der(1)), "1"},
		{"from Windows", strings.ReplaceAll(text(2), "\n", "\r\n"), "2"},
		{"after other text", "Issuer: test\n" + string(certificate) + text(0), "0"},
		{"two lists in DER", string(der(0)) + string(der(2)), "02"},
		{"two lists", text(1) + text(2), "12"},
		{"no line break between two lists", strings.TrimSpace(text(0)) + text(1), "12"},
		{"a byte order mark hides the first list", "\ufeff" + text(0) + text(1), "12"},
		{"the second list is cut short", text(0) + text(1)[:100], "12"},
		{"the first list is cut short", text(0)[:100] + "\n" + text(1), "12"},
		{"no list", string(certificate), "12"},
	} {
		replace(step.list)
		require.Equal(t, step.want, refusedClients(etched), step.name)
	}
}

func TestEtcd38GateAndObsoleteDebugVariableOnlyWarn(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := StartIn(t, Etched, []string{"ETCD_DEBUG=true"}, "--feature-gates=NonBlockingDefrag=false")
	require.Contains(t, s.Log(), "a defragmentation never blocks requests")
	require.Contains(t, s.Log(), "ETCD_DEBUG is a setting of an older etcd; it has no effect")
	require.Equal(t, http.StatusNotFound, HTTPStatus(s.URL()+"/debug/pprof/cmdline"))
}
