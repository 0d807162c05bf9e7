package ruler

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/format"
)

// note tells a tenant about steps that have not been computed, or about a lagging sender of samples (see
// schedule.trackSender). Notes inform the rules API, the doctor and reports, and no result depends on them.
type note struct {
	Group   string `json:"group,omitempty"`  // Empty for a sender.
	Sender  string `json:"sender,omitempty"` // Its cluster and its lag.
	MinTime int64  `json:"from,omitempty"`
	MaxTime int64  `json:"to,omitempty"`
	Reason  string `json:"reason"`
	// OfExtension is set if the GPU model was computed, and only a rule that the tenant has added to it failed.
	OfExtension bool `json:"of_extension,omitempty"`
	// Expires is set by addNotes unless the note is about a sender.
	Expires time.Time `json:"expires"`
}

const (
	noteExpiry      = 24 * time.Hour
	modelNoteExpiry = 35 * 24 * time.Hour // Past the next monthly report.
	maxNotes        = 100                 // For each group, and for senders.

	// Reports cite the notes about the GPU model after they have expired, for as long as a month can be corrected.
	modelNoteRetention = 366 * 24 * time.Hour
)

// storedNotes is the content of notesObject.
type storedNotes struct {
	Notes []note `json:"notes"`
}

func notesObject(tenant string) string { return checkpointPrefix + tenant + "/notes.json" }

// readNotes returns the notes that have not expired.
func (r *Ruler) readNotes(ctx context.Context, tenant string) ([]note, error) {
	notes, err := r.readRetainedNotes(ctx, tenant)
	return slices.DeleteFunc(notes, func(n note) bool { return n.Expires.Before(r.opts.Now()) }), err
}

func (r *Ruler) readRetainedNotes(ctx context.Context, tenant string) ([]note, error) {
	data, err := readObject(ctx, r.opts.Bucket, notesObject(tenant), maxCheckpointBytes)
	if err != nil && !r.opts.Bucket.IsObjNotFoundErr(err) {
		return nil, err
	}
	var stored storedNotes
	err = format.Unmarshal(data, &stored)
	if errors.Is(err, format.ErrNewer) { // Other errors mean corruption, which the next note repairs.
		return nil, fmt.Errorf("%s: %w", notesObject(tenant), err)
	}
	return slices.DeleteFunc(stored.Notes, func(n note) bool {
		if n.Group == modelID(tenant) {
			return n.Expires.Add(modelNoteRetention).Before(r.opts.Now())
		}
		return n.Expires.Before(r.opts.Now())
	}), nil
}

func (r *Ruler) updateNotes(ctx context.Context, tenant string, update func([]note) []note) error {
	old, err := r.readRetainedNotes(ctx, tenant)
	if err != nil {
		return err
	}
	notes := update(slices.Clone(old))
	if slices.Equal(notes, old) {
		return nil
	}
	data, err := format.Marshal(storedNotes{Notes: notes})
	if err != nil {
		return err
	}
	return bucket.WriteObject(ctx, r.opts.Bucket, notesObject(tenant), data)
}

func (r *Ruler) addNotes(ctx context.Context, tenant string, added []note) error {
	if len(added) == 0 {
		return nil
	}
	return r.updateNotes(ctx, tenant, func(notes []note) []note {
		for _, n := range added {
			if n.Group == modelID(tenant) {
				n.Expires = r.opts.Now().Add(modelNoteExpiry)
			} else if n.Group != "" {
				n.Expires = r.opts.Now().Add(noteExpiry)
			}
			notes = withNote(notes, n)
		}
		return notes
	})
}

// withNote puts n first, and merges into it the similar notes whose ranges are within maxDistance of its own. It keeps
// the latest maxNotes of n's group.
func withNote(notes []note, n note) []note {
	n.Reason = fmt.Sprintf("%.1000s", n.Reason)
	count := 1
	notes = slices.DeleteFunc(notes, func(o note) bool {
		if o.Group != n.Group {
			return false
		}
		// Notes merge despite different reasons, because each error of a rule names other series and times. The GPU
		// model's reasons that a backfill can remedy are kept apart.
		reasonMatters := o.backfillHelps() || n.backfillHelps()
		alike := o.Sender == n.Sender && o.OfExtension == n.OfExtension && (o.Reason == n.Reason || !reasonMatters)
		adjoins := o.MinTime <= n.MaxTime+maxDistance && n.MinTime <= o.MaxTime+maxDistance
		if alike && adjoins {
			n.MinTime, n.MaxTime = min(n.MinTime, o.MinTime), max(n.MaxTime, o.MaxTime)
			return true
		}
		count++
		return count > maxNotes
	})
	return slices.Insert(notes, 0, n)
}

// clearNotes trims the range tr, which a backfill has replaced, from the start or the end of each note about the GPU
// model, and drops the notes that become empty. A note is never split.
func (r *Ruler) clearNotes(ctx context.Context, tenant string, tr block.TimeRange) error {
	return r.updateNotes(ctx, tenant, func(notes []note) []note {
		for i, n := range notes {
			if n.Group != modelID(tenant) {
				continue
			}
			switch {
			case tr.From <= n.MinTime:
				notes[i].MinTime = max(n.MinTime, tr.To)
			case tr.To > n.MaxTime:
				notes[i].MaxTime = min(n.MaxTime, tr.From-1)
			}
		}
		return slices.DeleteFunc(notes, func(n note) bool { return n.MinTime > n.MaxTime })
	})
}

func (s *schedule) laggingSenders() (notes []note) {
	for _, o := range s.senders {
		if s.isLagging(o) {
			lag := model.Duration(o.lag.Round(s.unit))
			notes = append(notes, note{
				Sender: fmt.Sprint(o.Cluster, " ", lag), Expires: o.seen.Add(senderExpiry),
				Reason: fmt.Sprintf("A sender in the cluster %q is %s behind and does not catch up, so rules and alerts miss "+
					"its samples. One of its series is %s.", o.Cluster, lag, o.Example),
			})
		}
	}
	return notes
}

// backfillHelps reports whether the reason only prevents automatic corrections, so that an explicit backfill can
// overrule it. Other reasons, such as reasonNoInputs, stop a backfill too.
func (n note) backfillHelps() bool {
	return n.Reason == reasonImported || n.Reason == reasonSettings || strings.HasPrefix(n.Reason, reasonDeleted)
}

// problem converts a note about a sender or the GPU model.
func (n note) problem() gpu.Problem {
	if n.Group == "" {
		return gpu.Problem{
			Summary: n.Reason,
			Fix:     "Check the sender's clock and its remote write queue. If the lag is normal, raise --rules.query-offset.",
		}
	}
	p := gpu.Problem{
		Summary: fmt.Sprintf("The GPU model may lack late samples, missed steps or verdicts from %s to %s, because %s.",
			cliutil.Time(n.MinTime), cliutil.Time(n.MaxTime), n.Reason),
		Fix: "As long as that is so, a backfill cannot correct them either.",
	}
	switch {
	case n.backfillHelps():
		p.Fix = n.backfillAdvice()
	case strings.HasPrefix(n.Reason, reasonDeletion):
		p.Fix = "Undo the deletion with varve bucket undo. Or wait until it is final, which varve bucket erase " +
			"brings forward, and run a backfill. That drops the time of any GPUs whose samples were deleted."
	case strings.HasPrefix(n.Reason, reasonExpired):
		p.Summary = fmt.Sprintf("The GPU model came too late for the samples from %s to %s, because %s. "+
			"The ledger may lack that time.", cliutil.Time(n.MinTime), cliutil.Time(n.MaxTime), n.Reason)
		p.Fix = "Within --undo.window, a longer raw period in --retention brings the samples back. " +
			"Later, delete those days, erase them, and import them again. " + n.backfillAdvice()
	}
	return p
}

func (n note) backfillAdvice() string {
	return fmt.Sprintf("A backfill computes those days again, from the stored samples and with today's settings. "+
		"It needs a server with --web.enable-admin-api:\n"+
		"varve rules backfill --gpu --replace --start=%s --end=%s", cliutil.Day(n.MinTime),
		cliutil.Day(block.UTCDays.Day(n.MaxTime).To))
}

// warning converts a note about one of the tenant's own groups.
func (n note) warning(g *groupStatus) string {
	return fmt.Sprintf("%s: %q: some steps from %s to %s could not be filled: %s", g.File, g.Name, cliutil.Time(n.MinTime),
		cliutil.Time(n.MaxTime), n.Reason)
}
