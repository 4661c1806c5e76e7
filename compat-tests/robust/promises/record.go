package promises

// What the clients saw, and its checks. They use no clock and no server.

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"
)

// Record is what the clients and the witness saw.
type Record struct {
	Changes  []Change
	Holds    []*Hold
	Renewals []Renewal
	// Errors are failures of the clients themselves.
	Errors []string `json:",omitempty"`
}

// Change is an event of the witness. It was committed before it was Seen.
type Change struct {
	Revision int64
	Key      string
	Lease    int64 `json:",omitempty"`
	Delete   bool  `json:",omitempty"`
	Seen     time.Duration
}

// Hold is a lock or an election that a client has won.
type Hold struct {
	Kind, Name, Key, Member string
	Lease                   int64
	// Revision is one at which the winning key existed. It is 0 for a key that is put only once with its lease.
	Revision int64
	// Repeats counts the earlier calls with this lease.
	Repeats int
	// Won is after the response, Released before the release was sent. The lease is sure to live Until.
	Won, Released, Until time.Duration
	// DeniedBy is the first member that told the holder that it has no key, and Denied is after that response.
	DeniedBy string        `json:",omitempty"`
	Denied   time.Duration `json:",omitempty"`
}

// end is the time until which the client may rely on its lock.
func (h *Hold) end() time.Duration { return min(h.Released, h.Until) }

func (h *Hold) String() string {
	return fmt.Sprintf("%s at %s with lease %x after %d repeats, from %v to %v", h.Kind, h.Member, h.Lease, h.Repeats, h.Won, h.end())
}

// Renewal is the response to a grant or a renewal. A TTL of 0 says that the lease is gone.
type Renewal struct {
	Lease, TTL   int64
	Member       string
	Call, Return time.Duration
}

func (r Renewal) until() time.Duration { return r.Call + seconds(r.TTL) }

func (r Renewal) String() string {
	return fmt.Sprintf("%s confirmed lease %x for %d s from %v", r.Member, r.Lease, r.TTL, r.Call)
}

func (r *Record) lastRevision() int64 {
	if len(r.Changes) == 0 {
		return 1
	}
	return r.Changes[len(r.Changes)-1].Revision
}

// Check returns the first violation of each promise.
func (r *Record) Check() error {
	deletions := r.deletionsByLease()
	errs := []error{r.checkNoGap(), r.checkOneHolder(), r.checkHoldersKeepKeys(deletions), r.checkRenewals(deletions)}
	for _, text := range r.Errors {
		errs = append(errs, errors.New(text))
	}
	return errors.Join(errs...)
}

func (r *Record) deletionsByLease() map[int64][]Change {
	leases, deletions := map[string]int64{}, map[int64][]Change{}
	for _, change := range r.Changes {
		if lease := leases[change.Key]; change.Delete {
			deletions[lease] = append(deletions[lease], change)
		}
		leases[change.Key] = change.Lease
	}
	return deletions
}

func (r *Record) checkNoGap() error {
	last := int64(1)
	for _, change := range r.Changes {
		if change.Revision != last && change.Revision != last+1 {
			return fmt.Errorf("the watch of all keys told revision %d after %d, but there was %d", change.Revision, last, last+1)
		}
		last = change.Revision
	}
	return nil
}

func (r *Record) checkOneHolder() error {
	holders := map[string]*Hold{}
	for _, hold := range slices.SortedFunc(slices.Values(r.Holds), func(a, b *Hold) int { return cmp.Compare(a.Won, b.Won) }) {
		// A response can arrive after its lease has ended.
		if hold.end() <= hold.Won {
			continue
		}
		if before := holders[hold.Name]; before != nil && hold.Won < before.end() {
			return fmt.Errorf("%s has two holders: %v; and %v", hold.Name, before, hold)
		}
		holders[hold.Name] = hold
	}
	return nil
}

func (r *Record) checkHoldersKeepKeys(deletions map[int64][]Change) error {
	for _, hold := range r.Holds {
		for _, deletion := range deletions[hold.Lease] {
			if deletion.Revision > hold.Revision && deletion.Seen < hold.end() {
				return fmt.Errorf("a holder has lost its key at revision %d, before %v: %v", deletion.Revision, deletion.Seen, hold)
			}
		}
	}
	for _, hold := range r.Holds {
		if hold.DeniedBy != "" && hold.Denied < hold.Until {
			return fmt.Errorf("%s told a holder before %v that it has no key: %v", hold.DeniedBy, hold.Denied, hold)
		}
	}
	return nil
}

func (r *Record) checkRenewals(deletions map[int64][]Change) error {
	confirmed := map[int64]Renewal{}
	for _, renewal := range r.Renewals {
		if renewal.TTL <= 0 {
			if before := confirmed[renewal.Lease]; renewal.Return < before.until() {
				return fmt.Errorf("a renewal is not kept: %v, but %s did not find it before %v", before, renewal.Member, renewal.Return)
			}
			continue
		}
		confirmed[renewal.Lease] = renewal
		for _, deletion := range deletions[renewal.Lease] {
			if deletion.Seen < renewal.until() {
				return fmt.Errorf("a renewal is not kept: %v, but its key was deleted at revision %d, before %v",
					renewal, deletion.Revision, deletion.Seen)
			}
		}
	}
	return nil
}
