package head_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
)

// model says which samples a head may have, and which it must have.
type model struct {
	t        *testing.T
	want     map[point]*expected
	lossy    bool         // A fault may have destroyed samples.
	reported []head.Range // The ranges that the head has reported as lost.
}

type expected struct {
	seed    uint64
	content content
	commit  int    // The number of the first successful sync that covered the sample, or 0.
	record  extent // Where that was logged.
	exposed bool   // A fault may have destroyed it.
	deleted bool   // Its block was deleted, but a fault may have left a copy.
}

// expose allows the loss of some samples, provided that it is reported.
func (m *model) expose(affected func(point, *expected) bool) {
	m.lossy = true
	for p, e := range m.want {
		e.exposed = affected(p, e)
	}
}

func (m *model) report(d head.Damage) {
	if !d.Lost.Empty() {
		require.True(m.t, m.lossy, "a loss was reported: %+v", d)
		m.reported = append(m.reported, d.Lost)
	}
}

// vanished checks that a sample may be gone: it was never committed, it was deleted, or it was exposed to a fault and
// the head has reported the loss. It removes the sample from the model, so that found fails if it comes back.
func (m *model) vanished(p point) {
	e := m.want[p]
	delete(m.want, p)
	if e.commit == 0 || e.deleted {
		return
	}
	require.True(m.t, e.exposed, "%v is lost", p)
	isReported := slices.ContainsFunc(m.reported, func(r head.Range) bool { return contains(r, p.t) })
	require.True(m.t, isReported, "%v is lost, but only %v was reported", p, m.reported)
}

// appended records a successful append. If the model has a sample at p that the head did not see as a duplicate or a
// conflict, the head must have lost it, which has to be justified like any other loss.
func (m *model) appended(p point, seed uint64, outcome head.Outcome) *expected {
	sent := contentOf(p.sample(seed))
	if outcome == head.Duplicate {
		m.found(p, sent)
		return m.want[p]
	}
	if m.want[p] != nil {
		m.vanished(p)
	}
	m.want[p] = &expected{seed: seed, content: sent}
	return m.want[p]
}

func (m *model) conflicted(p point, seed uint64, stored head.Sample) {
	m.found(p, contentOf(stored))
	require.NotEqual(m.t, contentOf(stored), contentOf(p.sample(seed)), "a resend of %v was rejected", p)
}

func (m *model) found(p point, got content) {
	if e := m.want[p]; e == nil || e.content != got {
		require.FailNow(m.t, "wrong sample", "%v is %+v, want %+v", p, got, e)
	}
}

func (m *model) compare(got samples) {
	for p, c := range got {
		m.found(p, c)
	}
	for p := range m.want {
		if _, ok := got[p]; !ok {
			m.vanished(p)
		}
	}
}

// certain returns the samples in a range that cannot vanish.
func (m *model) certain(times head.Range) samples {
	all := samples{}
	for p, e := range m.want {
		if contains(times, p.t) && e.commit > 0 && !e.exposed && !e.deleted {
			all[p] = e.content
		}
	}
	return all
}
