package clusters

// The files that a conversion or a repair keeps, and their deletion.

import (
	"crypto/rand"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// convertedServer has the revisions 2 and 3 from etcd. The result is also the path of etcd's database.
func convertedServer(t *testing.T) (*Server, string) {
	t.Helper()
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etcd)
	put(t, client(t, s), "k", "first")
	put(t, client(t, s), "k", "secret")
	s.Stop(t)
	s.Kind = Etched
	s.Restart(t)
	return s, storeOf(s) + ".etcd-3.7"
}

// compactAfterWrite compacts the store at the revision of a new write.
func compactAfterWrite(t *testing.T, c *clientv3.Client) {
	t.Helper()
	written, err := c.Put(soon(t), "k", "encrypted")
	require.NoError(t, err)
	_, err = c.Compact(soon(t), written.Header.Revision, clientv3.WithCompactPhysical())
	require.NoError(t, err)
}

func defragmentManually(t *testing.T, s *Server) {
	t.Helper()
	_, err := client(t, s).Defragment(soon(t), s.URL())
	require.NoError(t, err)
}

// keptFiles returns what `etchedutl status` says about the kept files of a member.
func keptFiles(t *testing.T, s *Server) string {
	t.Helper()
	notes := statusVia(t, s).requireSettled().Notes
	if i := slices.IndexFunc(notes, func(f statusFinding) bool { return f.ID == "files-kept" }); i >= 0 {
		return notes[i].Evidence
	}
	return ""
}

func TestManualDefragmentationDeletesEtcdsDatabaseOnceItIsCompacted(t *testing.T) {
	s, kept := convertedServer(t)
	c, ownCopy, unfinished := client(t, s), kept+".backup", storeOf(s)+".tmp.123"
	require.NoError(t, os.Link(kept, ownCopy))
	require.NoError(t, os.WriteFile(unfinished, nil, 0o600))
	require.Regexp(t, `snap/db.etcd-3.7 \(.* snap/db.tmp.123 \(0 B`, keptFiles(t, s))
	defragmentManually(t, s)
	_, err := c.Compact(soon(t), 2)
	require.NoError(t, err)
	defragmentManually(t, s)
	require.FileExists(t, kept)

	compactAfterWrite(t, c)
	putBack := moveAway(t, s, lastSegment(t, s), nil)
	_, _ = c.Defragment(soon(t), s.URL())
	require.FileExists(t, kept, "the server has lost its WAL")
	putBack()
	defragmentManually(t, s)
	require.NoFileExists(t, kept)
	require.NoFileExists(t, unfinished)
	content, err := os.ReadFile(ownCopy)
	require.NoError(t, err)
	require.Contains(t, string(content), "secret")
	require.NoError(t, os.Remove(ownCopy))
	require.NotContains(t, keptFiles(t, s), "db.etcd")
}

func TestOfflineDefragmentationDeletesEtcdsDatabaseButAnAutomaticOneDoesNot(t *testing.T) {
	s, kept := convertedServer(t)
	s.Stop(t)
	RunTool(t, "etchedutl", "defrag", "--data-dir="+s.DataDir)
	require.FileExists(t, kept)
	s.Restart(t)
	c, value := client(t, s), make([]byte, 1<<20)
	for range 10 {
		_, _ = rand.Read(value)
		put(t, c, "k", string(value))
	}
	// The values must be in the file, so that the compaction leaves it mostly unused.
	s.Stop(t)
	s.Restart(t)
	compactAfterWrite(t, client(t, s))
	awaitLine(t, s, "finished defragmenting")
	s.Stop(t)
	require.FileExists(t, kept)
	RunTool(t, "etchedutl", "defrag", "--data-dir="+s.DataDir)
	require.NoFileExists(t, kept)
}

func TestManualDefragmentationDeletesACorruptDatabaseButNoneWhoseWALWasLost(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, autoJoin).Members
	victim := members[0]
	put(t, client(t, victim), "k", "first")
	awaitProgressKnown(t, victim, members[1])
	victim.Stop(t)
	require.NoError(t, os.RemoveAll(logOf(victim)))
	victim.Launch(t)
	awaitVoter(t, victim, "member", 1)
	put(t, client(t, victim), "k", "secret")
	victim.Stop(t)
	require.NoError(t, os.Truncate(storeOf(victim), 152))
	victim.Launch(t)
	awaitVoter(t, victim, "store", 1)

	c, both := client(t, victim), []string{storeOf(victim) + ".damaged-1", storeOf(victim) + ".damaged-2"}
	_, err := c.Compact(soon(t), 2)
	require.NoError(t, err)
	defragmentManually(t, victim)
	require.Equal(t, both, setAside(t, victim))
	require.Regexp(t, "snap/db.damaged-1 .* snap/db.damaged-2 ", keptFiles(t, victim))
	compactAfterWrite(t, c)
	defragmentManually(t, victim)
	require.Equal(t, both[:1], setAside(t, victim))
	require.NotContains(t, victim.Log(), refusingWrites)
}
