package api

import (
	"bytes"
	"fmt"
	"math/rand"
	"os/exec"
	"slices"
	"sort"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// A role with many permissions on few keys: Go's sort moves those on one key among each other, and which of them is
// first decides what the next grant replaces.
func TestPermissionsOfARoleAreInEtcdsOrder(t *testing.T) {
	OnBoth(t, func(c *Case) {
		a, random := nobody(c), rand.New(rand.NewSource(33))
		for _, keys := range []int{1, 2, 5, 12} {
			role := fmt.Sprint("keys-", keys)
			done(a, role, a.auth.RoleAdd, &pb.AuthRoleAddRequest{Name: role})
			granted := map[[2]int]bool{}
			for i := range 60 {
				key, end := random.Intn(keys), random.Intn(40)
				kind := authpb.Permission_Type(random.Intn(3))
				if granted[[2]int{key, end}] {
					// etched refuses a grant that would leave an older right for its range.
					kind = both
				}
				granted[[2]int{key, end}] = true
				a.permit(role, kind, fmt.Sprintf("k%02d", key), fmt.Sprintf("m%02d", end))
				if i >= 12 && i%6 == 0 {
					done(a, fmt.Sprint("after ", i), a.auth.RoleGet, &pb.AuthRoleGetRequest{Role: role})
				}
				if i%20 == 19 {
					try(a, "revoke", a.auth.RoleRevokePermission, &pb.AuthRoleRevokePermissionRequest{Role: role,
						Key: []byte(fmt.Sprintf("k%02d", key)), RangeEnd: []byte(fmt.Sprintf("m%02d", end))})
				}
			}
			done(a, "at last", a.auth.RoleGet, &pb.AuthRoleGetRequest{Role: role})
		}
	}, cheap...)
}

// numbered is a list in the order of its keys alone; `place` is where each element stood.
type numbered []struct{ key, place int }

func (n numbered) Len() int           { return len(n) }
func (n numbered) Less(i, j int) bool { return n[i].key < n[j].key }
func (n numbered) Swap(i, j int)      { n[i], n[j] = n[j], n[i] }

// randomKeys is a list as roles have them (sorted but for the last), or one of another shape that the sort has a way for.
func randomKeys(random *rand.Rand) []int {
	length, distinct := 1+random.Intn(70), 1+random.Intn(20)
	if random.Intn(4) == 0 {
		length, distinct = 1+random.Intn(600), 1+random.Intn(600)
	}
	keys := make([]int, length)
	for i := range keys {
		keys[i] = random.Intn(distinct)
	}
	switch random.Intn(6) {
	case 0, 1:
		slices.Sort(keys[:length-1])
	case 2:
		slices.Sort(keys)
		slices.Reverse(keys)
	case 3: // a few out of place
		slices.Sort(keys)
		for range random.Intn(5) {
			i, j := random.Intn(length), random.Intn(length)
			keys[i], keys[j] = keys[j], keys[i]
		}
	case 4: // rises and falls
		slices.Sort(keys[:length/2])
		slices.Sort(keys[length/2:])
		slices.Reverse(keys[length/2:])
	}
	return keys
}

// hostileKeys makes keys for which each pivot of Go's sort is a bad one, so that it changes to heap sort. A key gets its value
// when the sort first compares it, and the pivot gets the smallest value that is left. The heap sort gets equal keys.
func hostileKeys(length int) []int {
	h := &hostile{keys: make([]int, length), at: make([]int, length)}
	for i := range h.keys {
		h.keys[i], h.at[i] = length, i
	}
	sort.Sort(h)
	return h.keys
}

type hostile struct {
	keys, at    []int
	given, held int
	count       int
}

func (h *hostile) Len() int { return len(h.at) }

func (h *hostile) Less(i, j int) bool {
	a, b, none := h.at[i], h.at[j], len(h.at)
	if h.keys[a] == none && h.keys[b] == none {
		if a == h.held {
			h.keys[a] = h.given
		} else {
			h.keys[b] = h.given
		}
		if h.count++; h.given < none/3 || h.count%3 == 0 {
			h.given++
		}
	}
	if h.keys[a] == none {
		h.held = a
	} else if h.keys[b] == none {
		h.held = b
	}
	return h.keys[a] < h.keys[b]
}

func (h *hostile) Swap(i, j int) { h.at[i], h.at[j] = h.at[j], h.at[i] }

func TestPermissionsAreSortedByGosExchanges(t *testing.T) {
	random := rand.New(rand.NewSource(int64(Seed(t))))
	var lists [][]int
	for length := 13; length < 1000; length += 17 {
		lists = append(lists, hostileKeys(length))
	}
	for range GateOrAll(2000, 20_000) {
		lists = append(lists, randomKeys(random))
	}
	var input bytes.Buffer
	for _, keys := range lists {
		fmt.Fprintln(&input, strings.Trim(fmt.Sprint(keys), "[]"))
	}
	command := exec.Command(Example(t, "etched-permissions", "grants"))
	command.Stdin = &input
	output, err := command.Output()
	require.NoError(t, err)
	lines := strings.Split(strings.TrimSpace(string(output)), "\n")
	if len(lines) != len(lists) {
		t.Fatalf("%d answers to %d lists", len(lines), len(lists))
	}
	unstable := 0
	for i, keys := range lists {
		list := make(numbered, len(keys))
		for place, key := range keys {
			list[place].key, list[place].place = key, place
		}
		stable := slices.Clone(list)
		sort.Sort(list)
		sort.Stable(stable)
		if !slices.Equal(list, stable) {
			unstable++
		}
		var places []string
		for _, own := range list {
			places = append(places, strconv.Itoa(own.place))
		}
		if wanted := strings.Join(places, " "); wanted != lines[i] {
			t.Fatalf("keys %v\netcd has them in the order %s\nwe have them in the order %s", keys, wanted, lines[i])
		}
	}
	if unstable < len(lists)/4 {
		t.Errorf("only %d of %d lists show more than a stable sort would", unstable, len(lists))
	}
}
