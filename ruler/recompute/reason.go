package recompute

import (
	"strings"
)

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
