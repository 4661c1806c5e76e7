package ctl

// The machines of the restore matrix. Unlike a server of the harness, a machine changes its program and its identity,
// and may fail without failing the test.

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

type restoreMachine struct {
	program, name, token string
	client, peer         string
	// root has the directories `data` and, with hasWalDir, `wal`.
	root      string
	hasWalDir bool
	process   *process.Process
}

func newRestoreMachine(t *testing.T, program, name string, hasWalDir bool) *restoreMachine {
	return &restoreMachine{program: program, name: name, token: "old", hasWalDir: hasWalDir,
		client: harness.FreePort(t), peer: "http://" + harness.FreePort(t), root: filepath.Join(t.TempDir(), "root")}
}

// AsMember has the settings that do not depend on the cluster.
func (m *restoreMachine) AsMember() *process.Member {
	return &process.Member{Name: m.name, ClientURL: "http://" + m.client, PeerURL: m.peer, Token: m.token}
}

// settings are those for the directories in `root`. A restore and the server both need the further flags.
func (m *restoreMachine) settings(root string, cluster []*restoreMachine) (member *process.Member, flags []string) {
	member = m.AsMember()
	member.DataDir, member.InitialCluster = root+"/data", process.InitialCluster(cluster...)
	if m.hasWalDir {
		flags = []string{"--wal-dir", root + "/wal"}
	}
	return member, flags
}

// flags are those of a restore.
func (m *restoreMachine) flags(root string, cluster []*restoreMachine) []string {
	member, flags := m.settings(root, cluster)
	return append(member.Identity(), flags...)
}

func (m *restoreMachine) start(t *testing.T, cluster []*restoreMachine, extra ...string) {
	t.Helper()
	member, flags := m.settings(m.root, cluster)
	flags = slices.Concat(flags, []string{"--strict-reconfig-check=false", "--bcrypt-cost=4"}, extra)
	var err error
	m.process, err = process.Server{Program: harness.Binary(m.program)}.Start(member.Flags(flags...))
	require.NoError(t, err)
	t.Cleanup(m.process.Kill)
}

// moveIn puts a staged directory into the place of the machine's own, whether or not a server uses that.
func (m *restoreMachine) moveIn(t *testing.T, staged string) {
	t.Helper()
	if err := os.Rename(m.root, filepath.Join(t.TempDir(), "before")); !errors.Is(err, os.ErrNotExist) {
		require.NoError(t, err)
	}
	require.NoError(t, os.Rename(staged, m.root))
}

func killMachines(machines []*restoreMachine) {
	for _, m := range machines {
		m.process.Kill()
	}
}

// rootSession is a connection, with a login as root if authentication is enabled.
type rootSession struct {
	ctx context.Context
	pb.KVClient
	pb.LeaseClient
	pb.AuthClient
	pb.ClusterClient
	pb.MaintenanceClient
}

func (m *restoreMachine) withSession(calls func(rootSession) error) error {
	conn, err := grpc.NewClient("passthrough:///"+m.client, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	s := rootSession{ctx, pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewAuthClient(conn),
		pb.NewClusterClient(conn), pb.NewMaintenanceClient(conn)}
	login, err := s.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "secret"})
	if err == nil {
		s.ctx = metadata.AppendToOutgoingContext(ctx, "token", login.Token)
	} else if !errors.Is(err, rpctypes.ErrGRPCAuthNotEnabled) {
		return err
	}
	return calls(s)
}

// retry repeats the calls until they succeed, the server exits, or the time is over.
func (m *restoreMachine) retry(limit time.Duration, calls func(rootSession) error) error {
	for start := time.Now(); ; {
		err := m.withSession(calls)
		if err == nil {
			return nil
		}
		if m.process.Wait(100*time.Millisecond) || time.Since(start) > limit {
			return fmt.Errorf("%s (%s): %w\n%s", m.name, m.program, err, m.process.Log().Tail(6))
		}
	}
}

// applyChange makes a request. An error that shows the success of an earlier attempt is accepted.
func applyChange[Q, A any](t *testing.T, m *restoreMachine,
	method func(rootSession, context.Context, Q, ...grpc.CallOption) (A, error), request Q) (response A) {
	t.Helper()
	duplicateErrors := []error{rpctypes.ErrGRPCLeaseExist, rpctypes.ErrGRPCUserAlreadyExist, rpctypes.ErrGRPCRoleAlreadyExist,
		rpctypes.ErrGRPCPeerURLExist, rpctypes.ErrGRPCMemberNotFound, rpctypes.ErrGRPCCompacted}
	attempts := 0
	require.NoError(t, m.retry(time.Minute, func(s rootSession) (err error) {
		attempts++
		response, err = method(s, s.ctx, request)
		if attempts > 1 && slices.ContainsFunc(duplicateErrors, func(known error) bool { return errors.Is(err, known) }) {
			return nil
		}
		return err
	}))
	return response
}

// restoredData is what a restore must preserve.
type restoredData struct {
	Revision, Compacted         int64
	HasAuth                     bool
	Keys, Leases, Users, Alarms []string
	// Members has the peer URLs, and whether the member is a learner.
	Members []string
}

// restoredState adds what can be compared only with etcd after the same restore.
type restoredState struct {
	Data      restoredData
	Hash      uint32
	ClusterID uint64
	// IDs has the member IDs by peer URL.
	IDs map[string]uint64
}

func (m *restoreMachine) state(limit time.Duration) (state restoredState, err error) {
	err = m.retry(limit, func(s rootSession) (err error) {
		state, err = s.state()
		return err
	})
	return state, err
}

func (m *restoreMachine) mustServe(t *testing.T) restoredState {
	t.Helper()
	state, err := m.state(time.Minute)
	require.NoError(t, err)
	return state
}

func (s rootSession) state() (restoredState, error) {
	keys, keysErr := s.Range(s.ctx, harness.AllKeys())
	hash, hashErr := s.HashKV(s.ctx, &pb.HashKVRequest{})
	leases, leasesErr := s.LeaseLeases(s.ctx, &pb.LeaseLeasesRequest{})
	users, usersErr := s.UserList(s.ctx, &pb.AuthUserListRequest{})
	alarms, alarmsErr := s.Alarm(s.ctx, &pb.AlarmRequest{})
	members, membersErr := s.MemberList(s.ctx, &pb.MemberListRequest{})
	err := errors.Join(keysErr, hashErr, leasesErr, usersErr, alarmsErr, membersErr)
	if err != nil {
		return restoredState{}, err
	}
	data := restoredData{Revision: keys.Header.Revision, Compacted: hash.CompactRevision}
	_, data.HasAuth = metadata.FromOutgoingContext(s.ctx)
	for _, kv := range keys.Kvs {
		data.Keys = append(data.Keys, fmt.Sprint(kv))
	}
	for _, lease := range leases.Leases {
		response, callErr := s.LeaseTimeToLive(s.ctx, &pb.LeaseTimeToLiveRequest{ID: lease.ID, Keys: true})
		err = errors.Join(err, callErr)
		data.Leases = append(data.Leases, fmt.Sprintf("%d %d %s", lease.ID, response.GetGrantedTTL(), response.GetKeys()))
	}
	for _, name := range users.Users {
		response, callErr := s.UserGet(s.ctx, &pb.AuthUserGetRequest{Name: name})
		err = errors.Join(err, callErr)
		data.Users = append(data.Users, fmt.Sprint(name, response.GetRoles()))
	}
	for _, alarm := range alarms.Alarms {
		data.Alarms = append(data.Alarms, fmt.Sprint(alarm))
	}
	ids := map[string]uint64{}
	for _, member := range members.Members {
		ids[member.PeerURLs[0]] = member.ID
		data.Members = append(data.Members, fmt.Sprint(member.PeerURLs, member.IsLearner))
	}
	slices.Sort(data.Leases)
	slices.Sort(data.Members)
	return restoredState{data, hash.Hash, keys.Header.ClusterId, ids}, err
}

// join adds the machine, which has no data, to the running members.
func (m *restoreMachine) join(t *testing.T, running []*restoreMachine) {
	t.Helper()
	applyChange(t, running[0], rootSession.MemberAdd, &pb.MemberAddRequest{PeerURLs: []string{m.peer}})
	for _, other := range running[1:] {
		require.Contains(t, other.mustServe(t).IDs, m.peer)
	}
	m.start(t, append(slices.Clone(running), m), "--initial-cluster-state=existing")
	m.mustServe(t)
}

// restoreWith runs `snapshot restore` of a tool such as etcdutl-3.5.
func restoreWith(t *testing.T, tool string, args ...string) error {
	t.Helper()
	program := harness.Binary(tool)
	if name, release, isOlder := strings.Cut(tool, "-"); isOlder {
		harness.Needs(t, "etcd-"+release)
		program = filepath.Join(filepath.Dir(harness.Binary("etcd-"+release)), name)
	}
	require.FileExists(t, program)
	_, err := process.Run(exec.Command(program, append([]string{"snapshot", "restore"}, args...)...))
	return err
}
