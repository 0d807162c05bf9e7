package distributor

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// A write with late samples is acknowledged only once a durable claim covers them; see late.Entries.Claim. A claim
// says more than is known yet, so that most requests of a backlog find one, and wait for nothing. Those that do wait
// share one write. The next report replaces the claim, so its excess costs something only after a kill.

const (
	// claimTimeout limits the wait for the bucket, at each write or deletion of a claim.
	claimTimeout = 4 * time.Second
	// maxClaimGrowth is how often a claim may gain metrics between two reports. It then covers all of them.
	maxClaimGrowth = 4
)

// claim describes the late samples that may be acknowledged until it expires. The zero value covers none.
type claim struct {
	spans   []span          // Sorted and disjoint.
	metrics map[string]bool // Nil stands for any.
	expires int64           // Unix milliseconds.
}

// span is an inclusive range of lateKey.index.
type span struct{ first, last int64 }

// newClaim covers some windows and, because a backlog moves forward, as much time again after each. The claims of a
// replay thus double in length.
func newClaim(windows []*lateWindow, expires int64) claim {
	c := claim{metrics: map[string]bool{}, expires: expires}
	for _, w := range windows {
		c.spans = append(c.spans, span{first: w.MinTime / lateWindowWidth, last: w.MaxTime / lateWindowWidth})
		maps.Copy(c.metrics, w.metrics)
	}
	c.spans = joinSpans(c.spans, 0)
	var length int64
	for _, s := range c.spans {
		length += s.last - s.first + 1
	}
	c.spans = joinSpans(c.spans, length-1)

	nameBytes := 0
	for name := range c.metrics {
		nameBytes += len(name) * len(c.spans) // Each span repeats the names.
	}
	if nameBytes > maxLateNameBytes || slices.ContainsFunc(windows, func(w *lateWindow) bool { return w.anyMetric }) {
		c.metrics = nil
	}
	return c
}

// joinSpans extends the end of each span, and joins those that then touch.
func joinSpans(spans []span, extension int64) (joined []span) {
	slices.SortFunc(spans, func(a, b span) int { return cmp.Compare(a.first, b.first) })
	for _, s := range spans {
		s.last += extension
		if n := len(joined); n > 0 && s.first <= joined[n-1].last+1 {
			joined[n-1].last = max(joined[n-1].last, s.last)
		} else {
			joined = append(joined, s)
		}
	}
	return joined
}

func (c *claim) coversWindow(index int64) bool {
	i, _ := slices.BinarySearchFunc(c.spans, index, func(s span, index int64) int { return cmp.Compare(s.last, index) })
	return i < len(c.spans) && c.spans[i].first <= index
}

func (c *claim) coversMetric(name string) bool { return c.metrics == nil || c.metrics[name] }

func (c *claim) entries() late.Entries {
	e := late.Entries{Claim: true}
	metrics := slices.Sorted(maps.Keys(c.metrics))
	for _, s := range c.spans {
		e.Samples = append(e.Samples, late.Samples{
			Metrics: metrics, MinTime: s.first * lateWindowWidth, MaxTime: (s.last+1)*lateWindowWidth - 1, Stored: c.expires,
		})
	}
	return e
}

// claimObject is a stored claim.
type claimObject struct {
	name   string
	onDisk bool
}

// renewClaim makes sure that a claim has been written since the tenant's change with the given number. The claim
// covers all windows that have not been reported. Without any, there is no claim.
func (d *Distributor) renewClaim(ctx context.Context, l *lateTenant, change int64) error {
	ctx = context.WithoutCancel(ctx) // Other requests share the outcome.
	obsolete, err := d.replaceClaim(ctx, l, change)
	for _, o := range obsolete {
		remove := func(ctx context.Context, bkt objstore.Bucket) error { return bucket.Delete(ctx, bkt, o.name) }
		if err := d.inClaimStore(ctx, o.onDisk, remove); err != nil {
			d.logger.Warn("failed to delete a claim of late samples, so rulers may compute more", "name", o.name, "err", err)
		}
	}
	if err != nil {
		return series.Errorf(series.Unavailable, "record that rules have missed late samples: %w", err)
	}
	return nil
}

func (d *Distributor) replaceClaim(ctx context.Context, l *lateTenant, change int64) (obsolete []claimObject, _ error) {
	l.writing.Lock()
	defer l.writing.Unlock()
	if l.claimed >= change {
		return nil, l.claimErr
	}

	d.late.mu.Lock()
	next := newClaim(l.unreported(), d.now().Add(late.ClaimLife).UnixMilli())
	if len(next.metrics) > len(l.claim.metrics) {
		l.growth++
	}
	if l.growth > maxClaimGrowth {
		next.metrics = nil
	}
	l.claimed = l.changes
	l.next = next
	d.late.mu.Unlock()

	var stored []claimObject
	l.claimErr = nil
	if len(next.spans) > 0 {
		stored = make([]claimObject, 1)
		stored[0], l.claimErr = d.storeClaim(ctx, l.name, next)
	}

	d.late.mu.Lock()
	defer d.late.mu.Unlock()
	if l.claimErr != nil {
		l.next = l.claim
		return nil, l.claimErr
	}
	l.claim = next
	obsolete, l.objects = l.objects, stored
	return obsolete, nil
}

// storeClaim writes to the bucket, or else to the disk. To refuse the write instead would stop a sender that is a
// minute behind for the rest of a bucket outage, and with it the alerts on its samples.
func (d *Distributor) storeClaim(ctx context.Context, tenant string, c claim) (o claimObject, _ error) {
	add := func(ctx context.Context, bkt objstore.Bucket) (err error) {
		o.name, err = late.Add(ctx, bkt, tenant, c.entries())
		return err
	}
	err := d.inClaimStore(ctx, false, add)
	if err == nil || d.cfg.Dir == "" {
		return o, err
	}
	o.onDisk = true
	if diskErr := d.inClaimStore(ctx, true, add); diskErr != nil {
		return o, errors.Join(err, diskErr)
	}
	return o, nil
}

// inClaimStore calls f with the bucket, or with the directory that stands in for it.
func (d *Distributor) inClaimStore(
	ctx context.Context, onDisk bool, f func(context.Context, objstore.Bucket) error,
) error {
	if !onDisk {
		ctx, cancel := context.WithTimeout(bucket.FailFast(ctx), claimTimeout)
		defer cancel()
		return f(ctx, d.catalog.Bucket)
	}
	dir, err := bucket.OpenDir(d.cfg.Dir)
	if err != nil {
		return err
	}
	defer dir.Close()
	return f(ctx, dir)
}

// recoverLate adds the claims that an earlier process has left in Config.Dir to the next report. It runs before the
// first write. A claim that it cannot read stays where it is.
func (d *Distributor) recoverLate(ctx context.Context) error {
	if _, err := os.Stat(d.cfg.Dir); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return d.inClaimStore(ctx, true, func(ctx context.Context, dir objstore.Bucket) error {
		byTenant, errs := late.List(ctx, dir, "")
		for tenant, names := range byTenant {
			for _, name := range names {
				e, err := late.Read(ctx, dir, name)
				if errors.Is(err, late.ErrCorrupt) {
					d.logger.Error("claim of late samples is corrupt, so rulers will compute all past steps", "err", err)
					e = late.Unknown(d.now())
				} else if err != nil {
					errs = errors.Join(errs, err)
					continue
				}
				l := d.late.of(tenant)
				l.objects = append(l.objects, claimObject{name: name, onDisk: true})
				for _, s := range e.Samples {
					l.windows.addSamples(s)
				}
			}
		}
		return errs
	})
}
