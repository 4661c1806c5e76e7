package ctl

// The restore matrix. Each cell backs up a cluster, and restores that backup twice: for etcd, and for etched. etched
// must serve the data of the backup. If etcd does so too, their hashes and IDs must be equal.

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

const (
	// gateCells take about a minute in sequence.
	gateCells    = 5
	revisionBump = 1000
	// turnLength is how long a restored member runs beside the old ones, unless it serves or exits earlier.
	turnLength = 2 * time.Second
)

func TestRestoreMatrix(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	cells, pairs := pairwiseCells(harness.Seed(t))
	t.Logf("%d cells cover %d pairs", len(cells), pairs)
	for _, cell := range harness.GateOrAll(cells[:gateCells], cells) {
		t.Run(cell.String(), func(t *testing.T) { runRestoreCell(t, cell) })
	}
}

// Old and restored members can mistake each other only if many values coincide, which pairs do not guarantee.
//
//test:long
func TestRestoreWhileOldMembersWithSameIDsRun(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for _, source := range []string{"etcd", "etched"} {
		for tool, input := range map[string]string{"etcdctl-3.4": "snapshot", "etchedutl": "snapshot", "cp": "directory"} {
			for _, removed := range restoreDimensions["removed"] {
				cell := restoreCell{"source": source, "input": input, "tool": tool, "removed": removed,
					"from": "3", "to": "3", "order": "in-turn"}
				t.Run(cell.String(), func(t *testing.T) { runRestoreCell(t, cell) })
			}
		}
	}
}

// The tool leaves the term and the members of the old cluster in the database.
func TestEtcdctl34RestoresSnapshotOfNewerServer(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for _, cell := range []restoreCell{
		{"source": "etched", "from": "3", "to": "3", "removed": "yes"},
		{"source": "etcd", "from": "1", "to": "1", "learner": "yes", "new-urls": "yes"},
	} {
		cell["input"] = "snapshot"
		cell["tool"] = "etcdctl-3.4"
		cell["order"] = "first"
		t.Run(cell.String(), func(t *testing.T) {
			t.Parallel()
			backUpCell(t, cell).restoreForEtched()
		})
	}
}

func TestEtcdToolsRejectRedbFileWithoutModifyingIt(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	r := backUpCell(t, restoreCell{"source": "etched", "input": "db", "from": "1", "to": "1"})
	defer requireUntouched(t, r.input)()
	for _, tool := range restoreDimensions["tool"] {
		if strings.HasPrefix(tool, "etcd") {
			err := restoreWith(t, tool, r.input, "--skip-hash-check", "--data-dir", filepath.Join(t.TempDir(), "data"))
			require.Regexp(t, "invalid database|failed to open database", err, tool)
		}
	}
}

func runRestoreCell(t *testing.T, cell restoreCell) {
	t.Parallel()
	if strings.HasPrefix(cell["source"], "etcd-") {
		harness.Needs(t, cell["source"])
	}
	r := backUpCell(t, cell)
	defer requireUntouched(t, r.input)()
	if cell.isRedb() {
		t.Log("outcome: etcd cannot read the input")
		r.restoreForEtched()
		return
	}
	// In these cells, etcd can mix two logs, or use the members of the old cluster.
	mayFail := cell["tool"] == "etcdctl-3.4" || cell["order"] == "in-turn" && cell["from"] == "3"
	limit := time.Minute
	if mayFail {
		limit = harness.Deadline
	}
	etcd, err := r.restore("etcd", strings.Replace(cell["tool"], "etchedutl", "etcdutl", 1), limit)
	killMachines(r.running())
	if err == nil {
		t.Log("outcome: etcd serves the backup")
	} else {
		t.Logf("outcome: etcd does not serve the backup: %.1500s", err)
		require.True(t, mayFail, "etcd disagrees with this test")
	}
	if etched, isRestored := r.restoreForEtched(); isRestored && err == nil {
		require.Equal(t, etcd, etched)
	}
}

// restoreRun is a cell whose old cluster has been backed up and stopped.
type restoreRun struct {
	t            *testing.T
	cell         restoreCell
	old, targets []*restoreMachine
	// copies has a cold copy of each old machine.
	copies []string
	// input is the file that a tool restores.
	input      string
	learnerURL string
	saved      restoredState
	// latest is what the old cluster had at its end, if it ran again after the backup.
	latest restoredData
}

func backUpCell(t *testing.T, cell restoreCell) *restoreRun {
	r := &restoreRun{t: t, cell: cell, learnerURL: "http://" + harness.FreePort(t)}
	for i := range cell.size("from") {
		r.old = append(r.old, newRestoreMachine(t, cell["source"], fmt.Sprint("m", i), cell.has("wal-dir")))
	}
	r.startOld()
	r.changeMembers()
	if !cell.has("empty") {
		r.fill()
	}
	for _, m := range r.old {
		r.saved = m.mustServe(t)
	}
	r.input = filepath.Join(t.TempDir(), "snapshot")
	_, stderr, code := execute(t, "etcdctl", "--endpoints", r.old[0].client, asRoot, "--dial-timeout=30s", "snapshot", "save", r.input)
	require.Zero(t, code, stderr)
	for _, m := range r.old {
		require.True(t, m.process.Stop(time.Minute))
		r.copies = append(r.copies, copied(t, m.root))
	}
	if cell["input"] != "snapshot" {
		r.input = r.copies[0] + "/data/member/snap/db"
	}
	for i := range cell.size("to") {
		m := newRestoreMachine(t, "", fmt.Sprint("m", i), cell.has("wal-dir"))
		if i < len(r.old) && !cell.has("new-urls") {
			*m = *r.old[i]
		}
		if cell.has("new-names") {
			m.name = fmt.Sprint("new", i)
		}
		if cell.has("new-token") {
			m.token = "new"
		}
		r.targets = append(r.targets, m)
	}
	return r
}

func (r *restoreRun) startOld() {
	for _, m := range r.old {
		m.start(r.t, r.old)
	}
	for _, m := range r.old {
		m.mustServe(r.t)
	}
}

func (r *restoreRun) changeMembers() {
	t := r.t
	first := r.old[0]
	learner := &pb.MemberAddRequest{PeerURLs: []string{r.learnerURL}, IsLearner: true}
	if r.cell.has("removed") && len(r.old) == 1 {
		applyChange(t, first, rootSession.MemberAdd, learner)
		r.remove(first, r.learnerURL)
	} else if r.cell.has("removed") {
		// A restore with the old token gives this machine the removed ID again.
		require.True(t, first.process.Stop(time.Minute))
		r.remove(r.old[1], first.peer)
		require.NoError(t, os.RemoveAll(first.root))
		first.join(t, r.old[1:])
	}
	if r.cell.has("learner") {
		applyChange(t, first, rootSession.MemberAdd, learner)
	}
}

func (r *restoreRun) remove(via *restoreMachine, url string) {
	if id, isListed := via.mustServe(r.t).IDs[url]; isListed {
		applyChange(r.t, via, rootSession.MemberRemove, &pb.MemberRemoveRequest{ID: id})
	}
}

func (r *restoreRun) fill() {
	t := r.t
	m := r.old[0]
	for i, key := range []string{"a", "b", "a", "c", "a"} {
		applyChange(t, m, rootSession.Put, &pb.PutRequest{Key: []byte(key), Value: fmt.Append(nil, i)})
	}
	applyChange(t, m, rootSession.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("b")})
	if r.cell.has("leases") {
		applyChange(t, m, rootSession.LeaseGrant, &pb.LeaseGrantRequest{ID: 1, TTL: 3600})
		applyChange(t, m, rootSession.Put, &pb.PutRequest{Key: []byte("leased"), Lease: 1})
		applyChange(t, m, rootSession.LeaseGrant, &pb.LeaseGrantRequest{ID: 2, TTL: 7200})
	}
	if r.cell.has("compaction") {
		applyChange(t, m, rootSession.Compact, &pb.CompactionRequest{Revision: 5, Physical: true})
	}
	if r.cell.has("users") {
		for _, name := range []string{"root", "app"} {
			applyChange(t, m, rootSession.RoleAdd, &pb.AuthRoleAddRequest{Name: name})
			applyChange(t, m, rootSession.UserAdd, &pb.AuthUserAddRequest{Name: name, Password: "secret"})
			applyChange(t, m, rootSession.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: name, Role: name})
		}
		applyChange(t, m, rootSession.AuthEnable, &pb.AuthEnableRequest{})
	}
	if r.cell.has("alarm") {
		applyChange(t, m, rootSession.Alarm,
			&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: m.mustServe(t).IDs[m.peer]})
	}
}

// running returns the restored members that are started. --force-new-cluster removes all but the first.
func (r *restoreRun) running() []*restoreMachine {
	if r.cell.has("force") {
		return r.targets[:1]
	}
	return r.targets
}

func (r *restoreRun) expected() restoredData {
	data := r.saved.Data
	if r.cell.has("bump") {
		data.Revision += revisionBump
		data.Compacted = data.Revision
	}
	members := r.running()
	if r.cell["input"] == "directory" {
		if !r.cell.has("force") {
			return data
		}
		members = r.old[:1]
	}
	data.Members = nil
	for _, m := range members {
		data.Members = append(data.Members, fmt.Sprint([]string{m.peer}, false))
	}
	slices.Sort(data.Members)
	return data
}

// stage returns a new directory for each running member.
func (r *restoreRun) stage(tool string) (staged []string, err error) {
	for i, m := range r.running() {
		if tool == "cp" {
			staged = append(staged, copied(r.t, r.copies[i]))
			continue
		}
		staged = append(staged, filepath.Join(r.t.TempDir(), "staged"))
		args := append(m.flags(staged[i], r.targets), r.input)
		if r.cell["input"] == "db" {
			args = append(args, "--skip-hash-check")
		}
		if r.cell.has("bump") {
			args = append(args, fmt.Sprint("--bump-revision=", revisionBump), "--mark-compacted")
		}
		err = errors.Join(err, restoreWith(r.t, tool, args...))
	}
	return staged, err
}

// restore fails unless each restored member serves the expected data within `limit`.
func (r *restoreRun) restore(program, tool string, limit time.Duration) (state restoredState, err error) {
	staged, err := r.stage(tool)
	if err != nil {
		return state, err
	}
	if r.cell["order"] != "first" {
		for i, m := range r.old {
			m.moveIn(r.t, copied(r.t, r.copies[i]))
		}
		r.startOld()
		applyChange(r.t, r.old[0], rootSession.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("a")})
		r.latest = r.old[0].mustServe(r.t).Data
	}
	r.switchOver(program, staged)
	for i, m := range r.running() {
		actual, err := m.state(limit)
		if !m.process.Alive() && r.cell["order"] == "in-turn" {
			// It may already have been exiting when the last old member stopped.
			r.start(m, program)
			actual, err = m.state(limit)
		}
		if err != nil {
			return state, err
		}
		if fmt.Sprint(actual.Data) != fmt.Sprint(r.expected()) {
			return state, fmt.Errorf("%s serves %+v\ninstead of %+v", m.name, actual.Data, r.expected())
		}
		if i > 0 && actual.ClusterID != state.ClusterID {
			return state, fmt.Errorf("%s is in another cluster", m.name)
		}
		state = actual
	}
	return state, nil
}

func (r *restoreRun) start(m *restoreMachine, program string) {
	m.program = program
	m.start(r.t, r.targets, fmt.Sprint("--force-new-cluster=", r.cell.has("force")))
}

// switchOver replaces the old members with the restored ones, in the cell's order.
func (r *restoreRun) switchOver(program string, staged []string) {
	for i, m := range r.running() {
		if r.cell["order"] == "in-turn" && i < len(r.old) {
			r.old[i].process.Kill()
		}
		m.moveIn(r.t, staged[i])
		// If the old members stop afterwards, a restored one can start before that only at a new address.
		if r.cell["order"] == "in-turn" || r.cell["order"] == "afterwards" && r.cell.has("new-urls") {
			r.start(m, program)
			select {
			case <-m.process.Log().Shows(process.ReadyLine):
			case <-m.process.Exited():
			case <-time.After(turnLength):
			}
		}
	}
	for _, m := range r.old {
		if m.program == "etched" {
			// A clean stop changes files, which must be its own.
			require.True(r.t, m.process.Stop(time.Minute))
		}
		m.process.Kill()
	}
	// Like a service manager, this also restarts those that have exited because of the old members.
	for _, m := range r.running() {
		if !m.process.Alive() {
			r.start(m, program)
		}
	}
}

// requireLatestWrites checks the other safe end of a rollback beside running members. A new leader cannot tell a cold
// copy from a lagging member, and sends it the later writes. A member that knows that it has lost them then waits.
// If most members do, the one that has the writes lacks a quorum.
func (r *restoreRun) requireLatestWrites() {
	var waiting int
	var unexplained error
	for _, m := range r.running() {
		actual, err := m.state(harness.Deadline)
		switch {
		case err == nil:
			require.Equal(r.t, r.latest, actual.Data)
		case strings.Contains(m.process.Log().String(), "may have them"):
			waiting++
		default:
			require.True(r.t, m.process.Alive(), err)
			unexplained = errors.Join(unexplained, err)
		}
	}
	r.t.Logf("%d members wait", waiting)
	if waiting <= len(r.running())/2 {
		require.NoError(r.t, unexplained)
	}
}

// restoreForEtched returns the restored state, after the cluster has also taken a write, a restart and a new member.
func (r *restoreRun) restoreForEtched() (restored restoredState, isRestored bool) {
	t := r.t
	restored, err := r.restore("etched", r.cell["tool"], time.Minute)
	if err != nil && r.cell["input"] == "directory" && r.cell["order"] == "in-turn" && len(r.running()) > 1 {
		t.Log("outcome: etched keeps the writes after the backup")
		r.requireLatestWrites()
		return restored, false
	}
	require.NoError(t, err)
	members := r.running()
	first := members[0]
	for _, alarm := range applyChange(t, first, rootSession.Alarm, &pb.AlarmRequest{}).Alarms {
		applyChange(t, first, rootSession.Alarm,
			&pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: alarm.Alarm, MemberID: alarm.MemberID})
	}
	if _, isListed := restored.IDs[first.peer]; !isListed {
		applyChange(t, first, rootSession.MemberUpdate,
			&pb.MemberUpdateRequest{ID: restored.IDs[r.old[0].peer], PeerURLs: []string{first.peer}})
	}
	r.remove(first, r.learnerURL)
	applyChange(t, first, rootSession.Put, &pb.PutRequest{Key: []byte("later")})
	afterWrite := first.mustServe(t)
	require.Len(t, afterWrite.Data.Keys, len(restored.Data.Keys)+1)

	killMachines(members)
	for _, m := range members {
		m.start(t, r.targets)
	}
	for _, m := range members {
		require.Equal(t, afterWrite, m.mustServe(t), "after a restart")
	}

	added := newRestoreMachine(t, "etched", "added", false)
	added.join(t, members)
	require.Equal(t, first.mustServe(t), added.mustServe(t), "the new member")
	require.Equal(t, afterWrite.Hash, added.mustServe(t).Hash)
	return restored, true
}
