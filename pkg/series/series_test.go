package series

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func countLabels(b LabelBytes) (n int) {
	for {
		_, _, rest, ok := b.Next()
		if !ok {
			return n
		}
		n++
		b = rest
	}
}

// Every label set survives a round trip, and encodings are equal if and only if the label sets are.
func TestLabelBytesRoundTrip(t *testing.T) {
	text := rapid.StringMatching(`[A-Za-z_.é]{1,40}|x{100,300}`)
	rapid.Check(t, func(t *rapid.T) {
		set := rapid.MapOfN(text, text, 0, 12)
		a := labels.FromMap(set.Draw(t, "a"))
		b := labels.FromMap(set.Draw(t, "b"))
		ab := LabelBytes(AppendLabels(nil, a))
		bb := LabelBytes(AppendLabels(nil, b))
		builder := labels.NewScratchBuilder(0)
		if got := ab.Labels(&builder); !labels.Equal(got, a) {
			t.Fatalf("got %s, want %s", got, a)
		}
		if countLabels(ab) != a.Len() {
			t.Fatalf("got %d labels, want %d", countLabels(ab), a.Len())
		}
		if (string(ab) == string(bb)) != labels.Equal(a, b) {
			t.Fatalf("encodings of %s and %s: got equal = %v", a, b, string(ab) == string(bb))
		}
		a.Range(func(l labels.Label) {
			if string(ab.Get(l.Name)) != l.Value {
				t.Fatalf("label %s is %q, want %q", l.Name, ab.Get(l.Name), l.Value)
			}
		})
	})
}

func TestValidate(t *testing.T) {
	good := LabelBytes(AppendLabels(nil, labels.FromStrings("__name__", "x", "a", strings.Repeat("v", 200))))
	require.NoError(t, good.Validate())
	// LabelBytes is a sequence of protobuf Label messages. The "non-minimal" case is a="x", with its length of 6 padded
	// to the two-byte varint 0x86 0x00.
	for wantErr, b := range map[string]LabelBytes{
		"empty label set":                {},
		"malformed label":                good[:len(good)-1],
		"last 5 bytes":                   append(good[:len(good):len(good)], 1, 2, 3, 4, 5),
		"out of order":                   append(good[:len(good):len(good)], good...),
		`"a" has an empty name or value`: AppendLabel(nil, "a", ""),
		`"" has an empty name`:           AppendLabel(nil, "", "a"),
		"non-minimal":                    {0x0a, 0x86, 0x00, 0x0a, 0x01, 'a', 0x12, 0x01, 'x'},
		`"a" is duplicate`:               AppendLabel(AppendLabel(nil, "a", "1"), "a", "1"),
	} {
		require.ErrorContains(t, b.Validate(), wantErr)
	}
}

func TestEmptyValuesDropped(t *testing.T) {
	want := AppendLabels(nil, labels.FromStrings("a", "1", "UUID", "2"))
	require.Equal(t, want, AppendLabels(nil, labels.FromStrings("a", "1", "UUID", "2", "pod", "")))
	require.EqualValues(t, want, FromStrings("a", "1", "UUID", "2", "pod", ""))
}

func TestLabelBytesString(t *testing.T) {
	dcgm := FromStrings("UUID", "GPU-1", "__name__", "DCGM_FI_DEV_GPU_TEMP", "gpu", "0")
	require.Equal(t, `DCGM_FI_DEV_GPU_TEMP{UUID="GPU-1", gpu="0"}`, dcgm.String())

	var huge []byte
	for i := range 1000 {
		huge = AppendLabel(huge, fmt.Sprintf("l%04d", i), strings.Repeat("é", 5000))
	}
	var broken []byte
	broken = AppendLabel(broken, "__name__", "\xff")
	broken = AppendLabel(broken, "a\xfe", "\xff\xfe\x00")
	garbage := []byte("\x0a\xff\xff\xff")
	for name, b := range map[string]LabelBytes{"huge": huge, "broken": broken, "garbage": garbage, "empty": nil} {
		text := b.String()
		require.True(t, utf8.ValidString(text), name)
		// A loose bound: String stops after the label that exceeds maxStringLen, and truncates names and values.
		require.LessOrEqual(t, len(text), 900, name)
	}
}

func FuzzLabelBytes(f *testing.F) {
	f.Add([]byte(AppendLabel(nil, "a", "b")))
	f.Fuzz(func(t *testing.T, b []byte) {
		lb := LabelBytes(b)
		if !utf8.ValidString(lb.String()) {
			t.Errorf("String of %x is not valid UTF-8", b)
		}
		lb.Get("a")
		if n := countLabels(lb); n > len(b)/6+1 { // A label takes at least 6 bytes.
			t.Errorf("%d labels in %d bytes", n, len(b))
		}
	})
}

func TestErrorKinds(t *testing.T) {
	for _, kind := range []Kind{Internal, Invalid, Limited, Unavailable, Corrupt} {
		err := fmt.Errorf("outer: %w", Errorf(kind, "inner: %w", errors.ErrUnsupported))
		require.Equal(t, kind, KindOf(err))
		require.ErrorIs(t, err, errors.ErrUnsupported)
		require.Equal(t, kind == Corrupt, errors.Is(Errorf(Unavailable, "later: %w", err), ErrCorrupt))
	}
	require.Equal(t, Internal, KindOf(errors.New("unclassified")))
	require.Equal(t, Unavailable, KindOf(fmt.Errorf("query: %w", context.Canceled)))
}

func TestRejections(t *testing.T) {
	var a, b Rejections
	a.Add(ReasonTooOld, 2, func() string { return "first" })
	a.Add(ReasonConflict, 1, func() string { t.Error("message called for a later rejection"); return "" })
	a.Add(ReasonTooOld, 1, nil)
	a.Add(ReasonInvalidUTF8, 0, nil)
	require.Equal(t, "first; rejected 4 in total (conflicting_value: 1, too_old: 3)", a.Error())
	b.Merge(&a)
	require.Equal(t, a.Error(), b.Error())
	a.reset()
	require.Zero(t, a.Total())
}
