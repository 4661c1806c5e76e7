package peer

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/server/v3/etcdserver/api/membership"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// Entries makes log entries by chance: all that a member of etcd could have proposed, the more foolish the better, save
// what ends an etcd that applies it:
//   - in a transaction a put that keeps value or lease of a key which the transaction deleted before;
//   - a compaction at a revision that deletes a key and then puts it: etcd drops the put and exits at the next read;
//   - an unknown alarm action, attributes of a member that never was, a version that is none, or an older one of the cluster
//     while the log holds what only a newer etcd reads.
type Entries struct {
	*rand.Rand
	// Revision of the store before the entries that are made now, and revisions up to it at which it may be compacted.
	Revision int64
	Floors   []int64
	// Members that are or were.
	Members []uint64
	// Closed is an address that nobody listens on, for members that never come.
	Closed string
	// Older is the version of a cluster with etcd 3.5, or empty. It leaves out what that release applies differently:
	//   - a read in a transaction that fails, by its revision or by a permission: only the proposer of etcd 3.5 checks it;
	//   - anything while there is an alarm: etcd 3.5 then checks no permissions, and heeds only the newest kind of alarm;
	//   - a write of a user who had the role root, and was deleted a moment ago: etcd 3.5 still applies it;
	//   - downgrades.
	Older string

	id uint64
	// Whether most entries are about something else than users.
	few bool
}

// Look makes what follows fit to what a member holds, by its snapshot.
func (e *Entries) Look(rows map[string]map[string]string) {
	e.Revision, e.Floors = revisions(rows)
	e.Members = nil
	for _, bucket := range []string{"members", "members_removed"} {
		for _, name := range slices.Sorted(maps.Keys(rows[bucket])) {
			id, err := strconv.ParseUint(name, 16, 64)
			if err != nil {
				panic(err)
			}
			if slices.Contains(strangers, id) {
				e.Members = append(e.Members, id)
			}
		}
	}
}

// Batch is so many entries, which may begin with a change of the weather: alarms that end, users who are asked for.
func (e *Entries) Batch(count int) []*raftpb.Entry {
	var entries []*raftpb.Entry
	if e.chance(70) {
		entries = append(entries, e.Calm()...)
	}
	e.few = e.chance(60)
	if e.chance(50) {
		entries = append(entries, e.guard()...)
	}
	for range count {
		entries = append(entries, e.Next())
	}
	return entries
}

// guard switches authentication on, with users who may do something.
func (e *Entries) guard() []*raftpb.Entry {
	root := &authpb.UserAddOptions{NoPassword: true}
	requests := []*pb.InternalRaftRequest{
		{AuthUserAdd: &pb.AuthUserAddRequest{Name: "root", Options: root}},
		{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}},
	}
	for number, name := range []string{"alice", "bob"} {
		role := roles[1+number]
		permission := &authpb.Permission{Key: e.key(), RangeEnd: e.end(), PermType: authpb.Permission_Type(e.IntN(3))}
		requests = append(requests,
			&pb.InternalRaftRequest{AuthUserAdd: &pb.AuthUserAddRequest{Name: name, HashedPassword: "aGFzaA=="}},
			&pb.InternalRaftRequest{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: role}},
			&pb.InternalRaftRequest{AuthRoleGrantPermission: &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission}},
			&pb.InternalRaftRequest{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: name, Role: role}})
	}
	requests = append(requests, &pb.InternalRaftRequest{AuthEnable: &pb.AuthEnableRequest{}})
	var entries []*raftpb.Entry
	for _, request := range requests {
		entries = append(entries, e.Entry(request))
	}
	return entries
}

var (
	keys   = []string{"a", "b", "bb", "c", "d", "d\x00", "e", "\x00", "\xff\xff"}
	ends   = []string{"", "", "", "\x00", "c", "d", "e", "\xff", "a", "\x00\x00"}
	leases = []int64{0, 1, 2, 3, 4, -5, 1 << 60}
	users  = []string{"root", "root", "alice", "bob", "carol", ""}
	roles  = []string{"root", "reader", "writer", "both", ""}
	// Members that are only names.
	strangers = []uint64{101, 102, 103, 104, 105, 1 << 63}
)

// txnDepth is how deeply transactions are nested.
const txnDepth = 3

func pick[T any](e *Entries, from []T) T { return from[e.IntN(len(from))] }

func (e *Entries) chance(percent int) bool { return e.IntN(100) < percent }

func (e *Entries) key() []byte { return []byte(pick(e, keys)) }

// end of a range; nil and empty are the same to who decodes it.
func (e *Entries) end() []byte { return []byte(pick(e, ends)) }

// Next is one more entry.
func (e *Entries) Next() *raftpb.Entry {
	if e.chance(4) {
		return e.member()
	}
	request := &pb.InternalRaftRequest{}
	if !e.few && e.chance(50) {
		e.users(request)
		return e.Entry(request)
	}
	for _, kind := range []struct {
		share int
		fill  func(*pb.InternalRaftRequest)
	}{
		{30, func(r *pb.InternalRaftRequest) { r.Put = e.put(true) }},
		{12, func(r *pb.InternalRaftRequest) { r.DeleteRange = e.delete() }},
		{50, func(r *pb.InternalRaftRequest) { r.Txn, _ = e.txn(txnDepth, false) }},
		{20, e.lease},
		{5, func(r *pb.InternalRaftRequest) { r.Compaction = e.compaction() }},
		{5, func(r *pb.InternalRaftRequest) { r.Alarm = e.alarm() }},
		{60, e.users},
		{100, e.cluster},
	} {
		if e.chance(kind.share) {
			kind.fill(request)
			break
		}
	}
	return e.Entry(request)
}

// Entry holds a request of somebody, mostly one whose rights are those of today.
func (e *Entries) Entry(request *pb.InternalRaftRequest) *raftpb.Entry {
	e.id++
	if request.Header == nil {
		request.Header = &pb.RequestHeader{ID: e.id, Username: pick(e, users), AuthRevision: 1 << 30}
		if e.chance(10) {
			request.Header.AuthRevision = e.Uint64N(30)
		}
		if e.chance(3) {
			request.Header.ID = e.Uint64N(e.id) + 1
		}
	}
	data, err := proto.Marshal(request)
	if err != nil {
		panic(err)
	}
	return &raftpb.Entry{Data: data}
}

func (e *Entries) put(mayKeep bool) *pb.PutRequest {
	put := &pb.PutRequest{Key: e.key(), Value: fmt.Appendf(nil, "v%d", e.IntN(6)), PrevKv: e.chance(20)}
	if e.chance(40) {
		put.Lease = pick(e, leases)
	}
	if mayKeep {
		put.IgnoreValue, put.IgnoreLease = e.chance(15), e.chance(15)
	}
	return put
}

func (e *Entries) delete() *pb.DeleteRangeRequest {
	return &pb.DeleteRangeRequest{Key: e.key(), RangeEnd: e.end(), PrevKv: e.chance(20)}
}

// txn also says whether it may have deleted something, as what came before it may when `deleted`.
func (e *Entries) txn(depth int, deleted bool) (*pb.TxnRequest, bool) {
	txn := &pb.TxnRequest{}
	for range e.IntN(3) {
		txn.Compare = append(txn.Compare, e.compare())
	}
	branch := func() ([]*pb.RequestOp, bool) {
		var ops []*pb.RequestOp
		deleted := deleted
		for range e.IntN(4) {
			op := &pb.RequestOp{}
			switch kind := e.IntN(10); {
			case kind < 4:
				op.Request = &pb.RequestOp_RequestPut{RequestPut: e.put(!deleted)}
			case kind < 6:
				op.Request, deleted = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: e.delete()}, true
			case kind < 8 && depth > 0:
				var nested *pb.TxnRequest
				nested, deleted = e.txn(depth-1, deleted)
				op.Request = &pb.RequestOp_RequestTxn{RequestTxn: nested}
			case e.Older != "" && depth == txnDepth:
				continue
			default:
				op.Request = &pb.RequestOp_RequestRange{RequestRange: e.read()}
			}
			ops = append(ops, op)
		}
		return ops, deleted
	}
	var then, otherwise bool
	txn.Success, then = branch()
	txn.Failure, otherwise = branch()
	return txn, then || otherwise
}

// revision is mostly none, else one that may be compacted or in the future.
func (e *Entries) revision() int64 {
	if e.chance(85) {
		return 0
	}
	return e.Int64N(e.Revision+10) - 2
}

func (e *Entries) read() *pb.RangeRequest {
	return &pb.RangeRequest{
		Key: e.key(), RangeEnd: e.end(), Revision: e.revision(), Limit: e.Int64N(3), CountOnly: e.chance(10), KeysOnly: e.chance(10),
		SortOrder: pb.RangeRequest_SortOrder(e.IntN(3)), SortTarget: pb.RangeRequest_SortTarget(e.IntN(5)),
	}
}

func (e *Entries) compare() *pb.Compare {
	compare := &pb.Compare{Key: e.key(), Result: pb.Compare_CompareResult(e.IntN(5)), Target: pb.Compare_CompareTarget(e.IntN(6))}
	if e.chance(30) {
		compare.RangeEnd = e.end()
	}
	near := max(0, e.Revision-e.Int64N(20))
	// Now and then not what the target asks for.
	target := int(compare.Target)
	if e.chance(5) {
		target = e.IntN(6)
	}
	switch target {
	case 0:
		compare.TargetUnion = &pb.Compare_Version{Version: e.Int64N(4)}
	case 1:
		compare.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: e.Int64N(2) * near}
	case 2:
		compare.TargetUnion = &pb.Compare_ModRevision{ModRevision: e.Int64N(2) * near}
	case 3:
		compare.TargetUnion = &pb.Compare_Value{Value: fmt.Appendf(nil, "v%d", e.IntN(6))}
	case 4:
		compare.TargetUnion = &pb.Compare_Lease{Lease: pick(e, leases)}
	}
	return compare
}

func (e *Entries) compaction() *pb.CompactionRequest {
	compaction := &pb.CompactionRequest{Physical: e.chance(50), Revision: e.Revision + 1_000_000}
	if len(e.Floors) > 0 && e.chance(90) {
		compaction.Revision = pick(e, e.Floors)
	}
	return compaction
}

func (e *Entries) lease(r *pb.InternalRaftRequest) {
	switch kind := e.IntN(10); {
	case kind < 6:
		r.LeaseGrant = &pb.LeaseGrantRequest{ID: pick(e, leases), TTL: pick(e, []int64{-1, 0, 10, 3600, 7200, 9_000_000_000, 9_000_000_001})}
	case kind < 8:
		r.LeaseRevoke = &pb.LeaseRevokeRequest{ID: pick(e, leases)}
	default:
		r.LeaseCheckpoint = &pb.LeaseCheckpointRequest{}
		for range e.IntN(4) {
			point := &pb.LeaseCheckpoint{ID: pick(e, leases), Remaining_TTL: e.Int64N(5000) - 1}
			r.LeaseCheckpoint.Checkpoints = append(r.LeaseCheckpoint.Checkpoints, point)
		}
	}
}

// alarm of a member that may not exist. One that is on stops most other entries, so it goes off more often.
func (e *Entries) alarm() *pb.AlarmRequest {
	if e.Older != "" {
		return &pb.AlarmRequest{}
	}
	return &pb.AlarmRequest{
		Action: pick(e, []pb.AlarmRequest_AlarmAction{0, 1, 2, 2, 2, 2}), Alarm: pb.AlarmType(e.IntN(3)), MemberID: e.Uint64N(2),
	}
}

func (e *Entries) users(r *pb.InternalRaftRequest) {
	user, role := pick(e, users), pick(e, roles)
	hash := pick(e, []string{"", "aGFzaA==", "b3RoZXI=", "no base64"})
	switch e.IntN(19) {
	case 0, 1, 2:
		r.AuthUserAdd = &pb.AuthUserAddRequest{Name: user, HashedPassword: hash}
		if e.chance(60) {
			r.AuthUserAdd.Options = &authpb.UserAddOptions{NoPassword: e.chance(50)}
		}
	case 3:
		r.AuthUserDelete = &pb.AuthUserDeleteRequest{Name: user}
	case 4:
		r.AuthUserChangePassword = &pb.AuthUserChangePasswordRequest{Name: user, HashedPassword: hash}
	case 5, 6, 7:
		if e.Older != "" && role == "root" {
			user = "root"
		}
		r.AuthUserGrantRole = &pb.AuthUserGrantRoleRequest{User: user, Role: role}
	case 8:
		r.AuthUserRevokeRole = &pb.AuthUserRevokeRoleRequest{Name: user, Role: role}
	case 9, 10:
		r.AuthRoleAdd = &pb.AuthRoleAddRequest{Name: role}
	case 11:
		r.AuthRoleDelete = &pb.AuthRoleDeleteRequest{Role: role}
	case 12, 13, 14:
		permission := &authpb.Permission{Key: e.key(), RangeEnd: e.end(), PermType: authpb.Permission_Type(e.IntN(4))}
		r.AuthRoleGrantPermission = &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission}
		if e.chance(3) {
			r.AuthRoleGrantPermission.Perm = nil
		}
	case 15:
		r.AuthRoleRevokePermission = &pb.AuthRoleRevokePermissionRequest{Role: role, Key: e.key(), RangeEnd: e.end()}
	case 16:
		r.AuthEnable = &pb.AuthEnableRequest{}
	case 17:
		if e.chance(50) {
			r.AuthDisable = &pb.AuthDisableRequest{}
			return
		}
		r.Authenticate = &pb.InternalAuthenticateRequest{Name: user, SimpleToken: "abcdefghijklmnop"}
	default:
		e.look(r, user, role)
	}
}

// look asks for what a member answers to its client alone.
func (e *Entries) look(r *pb.InternalRaftRequest, user, role string) {
	switch e.IntN(5) {
	case 0:
		r.AuthStatus = &pb.AuthStatusRequest{}
	case 1:
		r.AuthUserGet = &pb.AuthUserGetRequest{Name: user}
	case 2:
		r.AuthUserList = &pb.AuthUserListRequest{}
	case 3:
		r.AuthRoleGet = &pb.AuthRoleGetRequest{Role: role}
	default:
		r.AuthRoleList = &pb.AuthRoleListRequest{}
	}
}

func (e *Entries) cluster(r *pb.InternalRaftRequest) {
	version := pick(e, []string{"3.6.0", "3.7.0"})
	kind := e.IntN(4)
	if e.Older != "" && kind < 3 {
		r.ClusterVersionSet = &membershippb.ClusterVersionSetRequest{Ver: e.Older}
		return
	}
	switch kind {
	case 0:
		r.DowngradeInfoSet = &membershippb.DowngradeInfoSetRequest{Enabled: e.chance(50), Ver: version}
	case 1:
		r.DowngradeVersionTest = &pb.DowngradeVersionTestRequest{Ver: version}
	case 2:
		r.ClusterVersionSet = &membershippb.ClusterVersionSetRequest{Ver: "3.7.0"}
	default:
		if len(e.Members) == 0 {
			r.AuthStatus = &pb.AuthStatusRequest{}
			return
		}
		attributes := &membershippb.Attributes{Name: pick(e, users), ClientUrls: pick(e, [][]string{nil, {"http://127.0.0.9:1"}})}
		r.ClusterMemberAttrSet = &membershippb.ClusterMemberAttrSetRequest{Member_ID: pick(e, e.Members), MemberAttributes: attributes}
	}
}

// member is a change of who is there, never of those who are.
func (e *Entries) member() *raftpb.Entry {
	id := pick(e, strangers)
	peers := []string{fmt.Sprintf("http://%s/", e.Closed)[:len(e.Closed)+7]}
	if e.chance(70) {
		peers = []string{fmt.Sprintf("http://127.0.0.%d:9", 2+e.IntN(6))}
	}
	about := membership.ConfigChangeContext{Member: membership.Member{ID: types.ID(id)}}
	kind := raftpb.ConfChangeType(e.IntN(4))
	switch kind {
	case raftpb.ConfChangeAddLearnerNode:
		about.IsLearner = true
		about.PeerURLs = peers
	case raftpb.ConfChangeAddNode:
		if about.IsPromote = e.chance(50); !about.IsPromote {
			about.PeerURLs = peers
		}
	default:
		about.PeerURLs = peers
	}
	context, err := json.Marshal(about)
	if err != nil {
		panic(err)
	}
	e.id++
	change := &raftpb.ConfChange{Id: &e.id, Type: &kind, NodeId: &id, Context: context}
	data, err := proto.Marshal(change)
	if err != nil {
		panic(err)
	}
	return &raftpb.Entry{Type: raftpb.EntryConfChange.Enum(), Data: data}
}

// Open lets everybody in again, so that both members can be asked.
func (e *Entries) Open() *raftpb.Entry {
	root := &pb.RequestHeader{ID: 1, Username: "root", AuthRevision: 1 << 30}
	return e.Entry(&pb.InternalRaftRequest{Header: root, AuthDisable: &pb.AuthDisableRequest{}})
}

// Calm ends all alarms.
func (e *Entries) Calm() []*raftpb.Entry {
	var calm []*raftpb.Entry
	for member := range uint64(2) {
		for _, alarm := range []pb.AlarmType{pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT} {
			off := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: member, Alarm: alarm}
			calm = append(calm, e.Entry(&pb.InternalRaftRequest{Alarm: off}))
		}
	}
	return calm
}

// revisions gives the current one, and those at which etcd can be compacted, from what a snapshot holds.
func revisions(rows map[string]map[string]string) (int64, []int64) {
	var (
		last   = int64(1)
		floors []int64
		// Keys that the revision has deleted.
		deleted map[string]bool
		bad     bool
	)
	for _, name := range slices.Sorted(maps.Keys(rows["key"])) {
		revision := int64(binary.BigEndian.Uint64([]byte(name)))
		if revision != last {
			if !bad {
				floors = append(floors, last)
			}
			last, deleted, bad = revision, map[string]bool{}, false
		}
		kv := &mvccpb.KeyValue{}
		if err := proto.Unmarshal([]byte(rows["key"][name]), kv); err != nil {
			panic(err)
		}
		bad = bad || deleted[string(kv.Key)]
		deleted[string(kv.Key)] = strings.HasSuffix(name, "t")
	}
	if !bad {
		floors = append(floors, last)
	}
	return last, floors[max(0, len(floors)-40):]
}
