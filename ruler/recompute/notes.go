package recompute

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
)

// Note tells a tenant about steps that have not been computed, about outdated results (see outdated.go), or about a
// lagging sender of samples (see schedule.trackSender).
// Notes inform the rules API, the doctor and reports, and no result depends on them.
type Note struct {
	Group   string `json:"group,omitempty"`  // Empty for a rule or a sender.
	Rule    string `json:"rule,omitempty"`   // The metric that has outdated results.
	Sender  string `json:"sender,omitempty"` // Its cluster and its lag.
	MinTime int64  `json:"from,omitempty"`
	MaxTime int64  `json:"to,omitempty"`
	Reason  Reason `json:"reason"`
	// OfExtension is set if the GPU model was computed, and only a rule that the tenant has added to it failed.
	OfExtension bool `json:"of_extension,omitempty"`
	// Expires is set by Notes.add if the note is about a group. A note about a rule does not expire.
	Expires time.Time `json:"expires"`
}

const (
	noteExpiry      = 24 * time.Hour
	modelNoteExpiry = 35 * 24 * time.Hour // Past the next monthly report.
	maxNotes        = 100                 // For each group, and for senders.
	maxNotesBytes   = 1 << 30

	// Reports cite the notes about the GPU model after they have expired, for as long as a month can be corrected.
	modelNoteRetention = 366 * 24 * time.Hour
)

// storedNotes is the content of notesObject.
type storedNotes struct {
	Notes []Note `json:"notes"`
}

func (n Note) hasExpired(now time.Time) bool { return n.Rule == "" && n.Expires.Before(now) }

func notesObject(tenant string) string { return "__varve__/ruler/" + tenant + "/notes.json" }

// Notes keeps each tenant's notes in an object of the bucket.
type Notes struct {
	host    *host.Host
	modelID func(tenant string) string
}

// Read returns the notes that have not expired.
func (s Notes) Read(ctx context.Context, tenant string) ([]Note, error) {
	notes, err := s.ReadRetained(ctx, tenant)
	return slices.DeleteFunc(notes, func(n Note) bool { return n.hasExpired(s.host.Now()) }), err
}

// ReadRetained is like Read, but includes the expired notes about the GPU model that reports still cite.
func (s Notes) ReadRetained(ctx context.Context, tenant string) ([]Note, error) {
	data, err := host.ReadObject(ctx, s.host.Bucket, notesObject(tenant), maxNotesBytes)
	if err != nil && s.host.Bucket.IsObjNotFoundErr(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var stored storedNotes
	err = format.Unmarshal(data, &stored)
	if errors.Is(err, format.ErrNewer) {
		return nil, fmt.Errorf("%s: %w", notesObject(tenant), err)
	}
	if err != nil {
		return nil, s.startOver(ctx, tenant, err)
	}
	return slices.DeleteFunc(stored.Notes, func(n Note) bool {
		if n.Group == s.modelID(tenant) {
			return n.Expires.Add(modelNoteRetention).Before(s.host.Now())
		}
		return n.hasExpired(s.host.Now())
	}), nil
}

// startOver replaces corrupt notes with the work that finds them again. It returns an error even if that succeeds,
// because the caller may have read the queue before, and would conclude that nothing is amiss.
func (s Notes) startOver(ctx context.Context, tenant string, cause error) error {
	name := notesObject(tenant)
	_, err := late.Add(ctx, s.host.Bucket, tenant, late.Unknown(s.host.Now()))
	if err == nil {
		err = format.WriteObject(ctx, s.host.Bucket, name, storedNotes{})
	}
	if err != nil {
		return fmt.Errorf("replace %s, which is corrupt: %w", name, err)
	}
	s.host.Fail(ctx, "recompute", "notes are corrupt, so all past steps will be computed", cause, "object", name)
	return series.Errorf(series.Unavailable, "%s was corrupt, and is being rebuilt; try again", name)
}

func (s Notes) update(ctx context.Context, tenant string, change func([]Note) []Note) error {
	old, err := s.ReadRetained(ctx, tenant)
	if err != nil {
		return err
	}
	notes := change(slices.Clone(old))
	if slices.Equal(notes, old) {
		return nil
	}
	return format.WriteObject(ctx, s.host.Bucket, notesObject(tenant), storedNotes{Notes: notes})
}

// add also drops the notes about rules that are no longer among the current ones.
func (s Notes) add(ctx context.Context, tenant string, current Rules, added []Note) error {
	if len(added) == 0 {
		return nil
	}
	return s.update(ctx, tenant, func(notes []Note) []Note {
		if current.LoadErr == nil {
			recorded := current.recorded()
			notes = slices.DeleteFunc(notes, func(n Note) bool { return n.Rule != "" && !recorded[n.Rule] })
		}
		for _, n := range added {
			if n.Rule != "" {
				notes = withOutdated(notes, n)
				continue
			}
			if n.Group == s.modelID(tenant) {
				n.Expires = s.host.Now().Add(modelNoteExpiry)
			} else if n.Group != "" {
				n.Expires = s.host.Now().Add(noteExpiry)
			}
			notes = WithNote(notes, n)
		}
		return notes
	})
}

// WithNote puts n first, and merges into it the similar notes whose ranges are within maxDistance of its own. It keeps
// the latest maxNotes of n's group.
func WithNote(notes []Note, n Note) []Note {
	const maxReasonLength = 1000
	n.Reason.Detail = fmt.Sprintf("%.*s", maxReasonLength-len(n.Reason.Kind), n.Reason.Detail)
	count := 1
	notes = slices.DeleteFunc(notes, func(o Note) bool {
		if o.Group != n.Group || o.Rule != "" {
			return false
		}
		// Notes merge despite different reasons, because each error of a rule names other series and times. The GPU
		// model's reasons that a backfill can remedy are kept apart.
		reasonMatters := o.Reason.BackfillHelps() || n.Reason.BackfillHelps()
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

// clear trims the range tr, which a backfill has replaced, from the start or the end of each note that it concerns,
// and drops the notes that become empty. A note is never split.
func (s Notes) clear(ctx context.Context, tenant string, tr block.TimeRange, concerns func(Note) bool) error {
	return s.update(ctx, tenant, func(notes []Note) []Note {
		for i, n := range notes {
			if !concerns(n) {
				continue
			}
			switch {
			case tr.From <= n.MinTime:
				notes[i].MinTime = max(n.MinTime, tr.To)
			case tr.To > n.MaxTime:
				notes[i].MaxTime = min(n.MaxTime, tr.From-1)
			}
		}
		return slices.DeleteFunc(notes, func(n Note) bool { return n.MinTime > n.MaxTime })
	})
}

func (s *schedule) laggingSenders() (notes []Note) {
	for _, o := range s.senders {
		if s.isLagging(o) {
			lag := model.Duration(o.lag.Round(s.unit))
			text := fmt.Sprintf("A sender in the cluster %q is %s behind and does not catch up, so rules and alerts miss "+
				"its samples. One of its series is %s.", o.Cluster, lag, o.Example)
			notes = append(notes, Note{
				Sender: fmt.Sprint(o.Cluster, " ", lag), Expires: o.seen.Add(senderExpiry), Reason: Reason{Detail: text},
			})
		}
	}
	return notes
}

// Reason says why steps are left as they are. The zero value means that there is none.
type Reason struct {
	Kind   ReasonKind // Empty if nothing depends on the kind.
	Detail string     // Continues the text of Kind.
}

// ReasonKind is a kind of Reason. Its value begins the stored text, so it must not change.
type ReasonKind string

// Kinds of reasons. An explicit backfill can overrule only the first three, which keep the GPU model as it is.
const (
	Imported      ReasonKind = "the model's results were imported"
	OtherSettings ReasonKind = "the model's results were recorded with other sources or settings"
	Deleted       ReasonKind = "some of the model's inputs or results were deleted"
	// PendingDeletion rules out a range for now. Results that lack the deleted samples would be wrong after an undo.
	PendingDeletion ReasonKind = "a deletion of the rules' inputs or results can still be canceled"
	Expired         ReasonKind = "the raw samples have expired"
)

// BackfillHelps reports whether the reason only prevents automatic corrections.
func (r Reason) BackfillHelps() bool {
	return r.Kind == Imported || r.Kind == OtherSettings || r.Kind == Deleted
}

// IsZero reports whether there is no reason.
func (r Reason) IsZero() bool { return r == Reason{} }

// String returns the text for users.
func (r Reason) String() string { return string(r.Kind) + r.Detail }

// MarshalText returns the stored form, which is the text.
func (r Reason) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// UnmarshalText is the inverse of MarshalText.
func (r *Reason) UnmarshalText(text []byte) error {
	*r = Reason{Detail: string(text)}
	for _, kind := range []ReasonKind{Imported, OtherSettings, Deleted, PendingDeletion, Expired} {
		if detail, found := strings.CutPrefix(string(text), string(kind)); found {
			*r = Reason{Kind: kind, Detail: detail}
		}
	}
	return nil
}
