package billing

import (
	"bytes"
	"context"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"math"
	"path"
	"slices"
	"strings"

	"github.com/klauspost/compress/gzip"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/series"
)

// journal holds a tenant's statements in the bucket. They have consecutive numbers and are never overwritten, so of two
// concurrent changes, one fails. Each statement has a copy, because the loss of the last statement would silently
// reopen its month. See statement.go.
type journal struct {
	bucket objstore.Bucket
	tenant string
	last   int // The highest number, as of load.
}

func (j *journal) name(number int) string {
	return fmt.Sprintf("__varve__/statements/%s/%06d.json.gz", j.tenant, number)
}

func (j *journal) copyName(number int) string {
	return strings.TrimSuffix(j.name(number), ".json.gz") + ".copy.json.gz"
}

// load returns the statements in force that a range needs, oldest first: the last one, and all that end after the
// range starts. Corrections are billed in the first open month, so a range that includes the start of that month also
// needs the last correctedMonths statements. The days of those that are only passed on the way to an old range lose
// their lines, so that memory does not grow with the range's age. An empty range passes none.
func (j *journal) load(ctx context.Context, of tally.Span) (statements []*statement, _ error) {
	names, err := bucket.List(bucket.WithoutCache(ctx), j.bucket, path.Dir(j.name(0))+"/")
	if err != nil {
		return nil, series.Errorf(series.Unavailable, "list the statements: %w", err)
	}
	for _, name := range names {
		var n int
		if _, err := fmt.Sscanf(path.Base(name), "%d.", &n); err == nil && (name == j.name(n) || name == j.copyName(n)) {
			j.last = max(j.last, n)
		}
	}

	// Read backward, because each reopening withdraws the last statement in force before it. Of "close May, close June,
	// reopen June, close June", the first and the last are in force.
	withdrawn := 0
	for n := j.last; n > 0 && !isEnough(statements, of); n-- {
		switch s, err := j.read(ctx, n); {
		case err != nil:
			return nil, err
		case s.Reopened:
			withdrawn++
		case withdrawn > 0:
			withdrawn--
		default:
			if isPassed := of.Length() > 0 && !s.Start.Before(of.End); isPassed {
				s.dropLinesOfDays()
			}
			if err := budget.FromContext(ctx).Reserve(s.size()); err != nil {
				return nil, fmt.Errorf("the statements since %s do not fit: %w", s.Month, err)
			}
			statements = slices.Insert(statements, 0, s)
		}
	}
	return statements, nil
}

// isEnough reports whether the newest statements reach back as far as load promises for a range.
func isEnough(statements []*statement, of tally.Span) bool {
	if len(statements) == 0 || statements[0].Start.After(of.Start) {
		return false
	}
	needsCorrections := of.Has(statements[len(statements)-1].End)
	return !needsCorrections || len(statements) >= correctedMonths
}

// read returns a statement, from its copy if the original is missing or corrupt.
func (j *journal) read(ctx context.Context, number int) (*statement, error) {
	s, err := j.readObject(ctx, j.name(number))
	if err != nil && series.KindOf(err) == series.Corrupt {
		if s, err := j.readObject(ctx, j.copyName(number)); err == nil {
			return s, nil
		}
	}
	return s, err
}

func (j *journal) readObject(ctx context.Context, name string) (*statement, error) {
	data, err := bucket.ReadObject(ctx, j.bucket, name, math.MaxInt32)
	if err != nil && j.bucket.IsObjNotFoundErr(err) {
		return nil, series.Errorf(series.Corrupt, "the statement %s is missing; restore it from a backup", name)
	}
	if err != nil {
		return nil, series.Errorf(series.Unavailable, "read %s: %w", name, err)
	}
	s, err := decodeStatement(data)
	if errors.Is(err, format.ErrNewer) {
		return nil, series.Errorf(series.Unavailable, "statement %s: %w", name, err)
	}
	if err != nil {
		return nil, series.Errorf(series.Corrupt, "the statement %s is corrupt; move it away, and restore it from a "+
			"backup: %w", name, err)
	}
	return s, nil
}

func decodeStatement(data []byte) (*statement, error) {
	type header struct {
		Format int `json:"format"`
	}
	var stored struct {
		header
		statement
	}
	err := decodeGzipped(data, &stored)
	// A newer format may have changed the types of fields. But the format of a damaged object means nothing.
	if isDamaged := err != nil && decodeGzipped(data, &stored.header) != nil; isDamaged {
		return nil, err
	}
	if err := format.Check(fmt.Appendf(nil, `{"format":%d}`, stored.Format)); err != nil {
		return nil, err
	}
	if err != nil {
		return nil, err
	}
	stored.priceList = NewPriceList(stored.Prices)
	return &stored.statement, nil
}

// decodeGzipped streams the text, which is tens of megabytes for a large fleet. format.Unmarshal would hold all of it,
// and scan it four times. Reading to the end verifies the checksum.
func decodeGzipped(data []byte, dst any) error {
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err != nil {
		return err
	}
	skipsSlowCheck := jsontext.AllowDuplicateNames(true)
	return json.UnmarshalRead(r, dst, newLineDecoder(), skipsSlowCheck)
}

// append stores a statement, unless another has been stored since load.
// load must have been called on j, because it finds the last number.
func (j *journal) append(ctx context.Context, s *statement) error {
	s.Number = j.last + 1
	text, err := format.MarshalUnique(s)
	if err != nil {
		return err
	}
	var data bytes.Buffer
	w := gzip.NewWriter(&data)
	_, err = w.Write(text)
	if err := errors.Join(err, w.Close()); err != nil {
		return err
	}

	err = bucket.CreateObject(ctx, j.bucket, j.name(s.Number), data.Bytes())
	if errors.Is(err, bucket.ErrExists) {
		return series.Errorf(series.Unavailable, "another request has just closed or reopened a month; try again")
	}
	if err != nil {
		return series.Errorf(series.Unavailable, "store the statement: %w", err)
	}
	if err := bucket.CreateObject(ctx, j.bucket, j.copyName(s.Number), data.Bytes()); err != nil {
		return series.Errorf(series.Unavailable, "the change is in force, but %s could not be copied to %s: %w",
			j.name(s.Number), j.copyName(s.Number), err)
	}
	return nil
}
