package api

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
	"unicode/utf16"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// byBoth starts a server of each kind in this way and compares what the body says of them.
func byBoth(t *testing.T, way Way, body func(t *testing.T, server *Server) string, flags ...string) {
	t.Helper()
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		return body(t, StartBy(t, kind, way, flags...))
	})
	require.Equal(t, etcd, etched)
}

// served is a config file that a server serves with; its first line matters most.
const servedFile = `data-dir: <data>
name: s1
quota-backend-bytes: 8.589934592e+09
auto-compaction-retention: ""
listen-client-urls: http://<client>
advertise-client-urls: http://<client>
listen-peer-urls: http://<peer>
initial-advertise-peer-urls: http://<peer>
initial-cluster: s1=http://<peer>
`

func utf16le(text string) []byte {
	units := []byte{}
	for _, unit := range utf16.Encode([]rune(text)) {
		units = binary.LittleEndian.AppendUint16(units, unit)
	}
	return units
}

// Notepad, PowerShell and spreadsheets write marks, line ends and encodings of their own.
func TestAConfigFileIsReadAsEditorsSaveIt(t *testing.T) {
	t.Parallel()
	plain := func(text string) []byte { return []byte(text) }
	for name, written := range map[string]func(string) []byte{
		"as it is":             plain,
		"with a mark":          func(text string) []byte { return plain("\ufeff" + text) },
		"with a mark and CRLF": func(text string) []byte { return plain("\ufeff" + strings.ReplaceAll(text, "\n", "\r\n")) },
		"in UTF-16":            func(text string) []byte { return utf16le("\ufeff" + text) },
		"with tabs":            func(text string) []byte { return plain(strings.ReplaceAll(text, ": ", ":\t")) },
	} {
		t.Run(name, func(t *testing.T) {
			way := Way{Config: func(fill func(string) string) []byte { return written(fill(servedFile)) }}
			byBoth(t, way, func(t *testing.T, server *Server) string {
				if _, err := os.Stat(filepath.Join(server.DataDir, "member", "wal")); err != nil {
					t.Error(err)
				}
				if !strings.Contains(server.Log(), `"quota-size-bytes":8589934592`) {
					t.Errorf("the quota is another one\n%s", server.Log())
				}
				return ""
			})
		})
	}
}

func TestAnEmptyRetentionIsNone(t *testing.T) {
	OnBoth(t, func(c *Case) { c.Put("a", "1") }, "--auto-compaction-retention=")
}

func TestARotatedLogMayBeCompressed(t *testing.T) {
	OnBoth(t, func(c *Case) { c.Put("a", "1") }, "--enable-log-rotation", "--log-outputs=<data>.log,stderr",
		`--log-rotation-config-json={"maxsize":1,"compress":true,"localtime":true}`)
}

// shell runs the program behind these commands of a shell, where its mounts are its own.
func shell(commands string) func(string) []string {
	return func(program string) []string {
		return []string{"unshare", "-m", "sh", "-ec", commands + "\n" + `exec "$@"`, "sh", program}
	}
}

func needsRoot(t *testing.T) {
	Needs(t, "root")
}

func TestTheJournalGetsTheLog(t *testing.T) {
	needsRoot(t)
	lines := func(t *testing.T, kind Kind) string {
		folder := t.TempDir()
		journal, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: filepath.Join(folder, "socket"), Net: "unixgram"})
		require.NoError(t, err)
		defer journal.Close()
		const end = "the server has ended"
		got := make(chan string, 1000)
		go func() {
			defer close(got)
			for buffer := make([]byte, 1<<20); ; {
				length, err := journal.Read(buffer)
				if err != nil || string(buffer[:length]) == end {
					return
				}
				got <- string(buffer[:length])
			}
		}()
		there := shell("mount -t tmpfs none /run; mkdir -p /run/systemd/journal; mount --bind " + folder + " /run/systemd/journal")
		flags := strings.Fields(served + " --log-outputs=systemd/journal --initial-cluster=other=http://<peer>")
		if run := Refused(t, kind, there, flags...); run.Code != 1 {
			t.Errorf("exit code %d\n%s", run.Code, run.Output)
		}
		last, err := net.DialUnix("unixgram", nil, journal.LocalAddr().(*net.UnixAddr))
		require.NoError(t, err)
		defer last.Close()
		if _, err := last.Write([]byte(end)); err != nil {
			t.Fatal(err)
		}
		refusal := ""
		for line := range got {
			if strings.Contains(line, "couldn't find local name") {
				refusal = line
			}
		}
		said := []string{}
		for _, field := range []string{"PRIORITY=2\n", "SYSLOG_IDENTIFIER=", "PACKAGE=", `"level":"fatal"`} {
			said = append(said, fmt.Sprint(strings.Contains(refusal, field)))
		}
		return strings.Join(said, " ")
	}
	etcd, etched := EachAlone(t, lines)
	if etcd != etched || etched != "true true true true" {
		t.Errorf("DIFFERENCE\n    etcd   %s\n    etched %s", etcd, etched)
	}
}

// hosts gives a machine whose only names are those of a file, which is returned. Nobody asks a name server.
func hosts(t *testing.T, names string) (string, Way) {
	folder := newFolder(t)
	file, order := folder.write("hosts", []byte(names)), folder.write("nsswitch.conf", []byte("hosts: files\n"))
	mounts := fmt.Sprintf("mount --bind %s /etc/hosts; mount --bind %s /etc/nsswitch.conf", file, order)
	return file, Way{Through: shell(mounts)}
}

func TestNamesOfOneAddressAreOnePlace(t *testing.T) {
	t.Parallel()
	needsRoot(t)
	for _, pair := range [][2]string{{"vm", "127.0.0.1"}, {"vm", "other"}, {"VM", "vm"}} {
		t.Run(pair[0]+" "+pair[1], func(t *testing.T) {
			_, way := hosts(t, "127.0.0.1 localhost vm other\n")
			byBoth(t, way, func(*testing.T, *Server) string { return "serves" },
				"--initial-advertise-peer-urls=http://"+pair[0]+":2380", "--initial-cluster=default=http://"+pair[1]+":2380")
		})
	}
}

func TestANameMayBecomeKnownWhileAMemberStarts(t *testing.T) {
	needsRoot(t)
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		file, way := hosts(t, "127.0.0.1 localhost\n")
		log := filepath.Join(t.TempDir(), "log")
		go func() {
			for {
				lines, _ := os.ReadFile(log)
				if bytes.Contains(lines, []byte("failed to resolve URL Host")) {
					_ = os.WriteFile(file, []byte("127.0.0.1 localhost vm\n"), 0o600)
					return
				}
				select {
				case <-t.Context().Done():
					return
				case <-time.After(20 * time.Millisecond):
				}
			}
		}()
		StartBy(t, kind, way, "--log-outputs="+log+",stderr",
			"--initial-advertise-peer-urls=http://vm:2380", "--initial-cluster=default=http://127.0.0.1:2380")
		return "serves"
	})
	require.Equal(t, etcd, etched)
}

func TestAnAddressMayHaveAZone(t *testing.T) {
	OnBoth(t, func(c *Case) {
		Ask(c, "members", c.Cluster.MemberList, &pb.MemberListRequest{})
	}, "--initial-advertise-peer-urls=http://[fe80::1%25lo]:2380", "--initial-cluster=default=http://[fe80::1%25lo]:2380")
}

// etcd puts a folder of its own in the place of what it finds.
func TestTheLogIsMadeInsideWhatIsThere(t *testing.T) {
	needsRoot(t)
	folder := t.TempDir()
	for name, commands := range map[string]string{
		"a folder": "mkdir -p %[1]s/lost+found", "a link": "mkdir %[1]s.fast; ln -s %[1]s.fast %[1]s", "a volume": "mkdir %[1]s; mount -t tmpfs none %[1]s; mkdir %[1]s/lost+found",
	} {
		t.Run(name, func(t *testing.T) {
			kinds := []Kind{Etcd, Etched}
			if name == "a volume" {
				kinds = kinds[1:]
			}
			for _, kind := range kinds {
				dir := filepath.Join(folder, strings.ReplaceAll(name, " ", "-")+string(kind))
				server := StartBy(t, kind, Way{Through: shell(fmt.Sprintf(commands, dir))}, "--wal-dir="+dir)
				seen := fmt.Sprintf("/proc/%d/root%s", server.Pid(), dir)
				if logs, _ := filepath.Glob(seen + "/*.wal"); len(logs) != 1 {
					t.Errorf("%s has no log in %s", kind, name)
				}
				link, err := os.Lstat(seen)
				require.NoError(t, err)
				if kind == Etched && name == "a link" && link.Mode()&os.ModeSymlink == 0 {
					t.Error("the link is gone")
				}
				if _, err := os.Stat(seen + "/lost+found"); kind == Etched && name != "a link" && err != nil {
					t.Error(err)
				}
			}
		})
	}
}

func TestSignalsThatGoPassesOverEndNobody(t *testing.T) {
	OnBoth(t, func(c *Case) {
		for _, signal := range []syscall.Signal{syscall.SIGUSR1, syscall.SIGUSR2, syscall.SIGALRM, syscall.SIGVTALRM,
			syscall.SIGIO, syscall.SIGPWR, syscall.SIGXCPU, syscall.SIGXFSZ, syscall.SIGPIPE, syscall.SIGWINCH} {
			if err := syscall.Kill(c.Server.Pid(), signal); err != nil {
				c.Fatalf("%v: %v", signal, err)
			}
			c.Put("a", signal.String())
		}
	})
}
