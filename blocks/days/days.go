// Package days knows what a tenant has in the bucket: days, and parts of days, as columns. It writes them from TSDB blocks
// and from other columns, and reads them. docs/formats.md draws it.
package days

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// version is that of the files, and of the rules by which replicas and HA twins are merged. A day may be nowhere else:
// when there is another version, days of this one have to be read, too.
const version = 1

// Manifest says what a day consists of. It is written last and never changed. A day that gets late samples is written
// anew, with another manifest, and history that is imported has manifests of its own: see Needed.
type Manifest struct {
	Version int `json:"version,omitzero"`
	// From and To (Unix ms) bound the day, or the part of one: a sample at From belongs to it, one at To does not.
	From int64 `json:"from"`
	To   int64 `json:"to"`
	// Sources are the blocks, as ingesters cut them, whose samples of this time are here. They are sorted.
	Sources []ulid.ULID `json:"sources,omitzero"`
	// ReplicaLabels, sorted, told HA twins apart. These are one series here, without the labels. None: all series are as
	// they were sent.
	ReplicaLabels []string `json:"replica_labels,omitempty"`
	// Unpaired are labels that could tell HA twins apart, sorted, but no series has a twin. The IDs of series are made
	// without them, as if twins had been merged. So the day serves both who wants to see these labels and who does not.
	Unpaired []string `json:"unpaired,omitempty"`
	// Labels are the names of all labels that a series has, sorted, without that of the metric's name.
	Labels []string `json:"labels,omitzero"`
	// Expired is what was left out since retention rules no longer keep it. A series is hidden if any of these hides
	// it.
	Expired []Filter `json:"expired,omitempty"`
	// Lacks is what had expired before late samples came. These are shown, but older ones of such series are missing.
	Lacks []Filter `json:"lacks,omitempty"`

	// Window (ms) is that of a level: see package levels. 0: the samples themselves.
	Window int64 `json:"window,omitempty"`
	// Forms are those of the metrics of a level. A day of a month has those in which it differs from the month.
	Forms map[string]Form `json:"forms,omitempty"`
	// Limits say which readings a level leaves out, and Impossible how many these were, by metric. Of the Unlimited
	// metrics, which are sorted, they were so many that the limits must be wrong: these readings are kept.
	Limits     levels.Table     `json:"limits,omitempty"`
	Impossible map[string]int64 `json:"impossible,omitempty"`
	Unlimited  []string         `json:"unlimited,omitempty"`
	// Days are those of a month, without files: see EachDay. Revision is 1 for a month that is made of single days, and
	// grows each time that it is written anew.
	Days     []*Manifest `json:"days,omitempty"`
	Revision int         `json:"revision,omitempty"`

	Series  int      `json:"series,omitzero"`  // label sets without the name of the metric
	Samples int64    `json:"samples,omitzero"` // also of a level: those that it stands for
	Table   Object   `json:"table,omitzero"`   // of label sets
	Data    []Object `json:"data,omitzero"`

	object string    // its name in the bucket
	month  *Manifest // whose files the day has, or nil
	damage error     // why it cannot be read: then all but its time is unknown
	// deletions are those of its time that came since it was written, or so shortly before that it does not know them.
	deletions []*Deletion
}

// Name returns the manifest's name in the bucket.
func (m *Manifest) Name() string { return m.object }

// Object is a Parquet file beside the manifests. Its name begins with a hash of its bytes: see writer.name.
type Object struct {
	Name        string `json:"name"` // below the tenant's folder
	Bytes       int64  `json:"bytes"`
	MetadataSum uint32 `json:"metadata_crc32c"`        // columns.MetadataSum
	Footer      int64  `json:"footer_bytes,omitempty"` // columns.File.Footer, which comes with one request then
	// Metrics are those of a file of samples, sorted. A metric may stand in several: see columns.Kind.
	Metrics []string `json:"metrics,omitempty"`
	// Rows says what a level's file has: windows, the samples at their edges, the values of days, or histograms.
	Rows string `json:"rows,omitempty"`
}

// What Object.Rows may be.
const (
	windowRows    = "windows"
	edgeRows      = "edges"
	valueRows     = "values"
	histogramRows = "histograms"
)

// Check tells whether r has the metadata that were written. They say which rows are whose: one wrong bit would give
// samples to other series.
func (o *Object) Check(r io.ReaderAt) error {
	sum, err := columns.MetadataSum(r, o.Bytes)
	if err == nil && sum != o.MetadataSum {
		err = series.Errorf(series.Corrupt, "its metadata have the checksum %08x instead of %08x", sum, o.MetadataSum)
	}
	return err
}

// root has a folder for each tenant. No tenant has that name.
const root = "__varve__/days"

// FolderOf is where a tenant's days are in the bucket.
func FolderOf(tenant string) string { return path.Join(root, tenant) }

// Tenants lists those who have days.
func Tenants(ctx context.Context, bkt objstore.BucketReader) (tenants []string, err error) {
	err = bkt.Iter(ctx, root+"/", func(name string) error {
		tenants = append(tenants, path.Base(name))
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", root, err)
	}
	return tenants, nil
}

// manifests and levels are the folders of manifests below a tenant's: of samples, and of what sums them up.
const (
	manifests = "manifests"
	summaries = "levels"
)

// folder is that of the day's files below the tenant's.
func (m *Manifest) folder() string {
	from := time.UnixMilli(m.Stored().From).UTC()
	if from.Equal(from.Truncate(24 * time.Hour)) {
		return from.Format(time.DateOnly)
	}
	return from.Format("2006-01-02T15-04-05.000")
}

// Objects returns the names in the bucket of all that belongs to the day, the manifest last.
func (m *Manifest) Objects(tenant string) (names []string) {
	for _, o := range m.files() {
		names = append(names, path.Join(FolderOf(tenant), o.Name))
	}
	return append(names, m.object)
}

// Unknown tells whether an object in the bucket may belong to a damaged one of these manifests.
func Unknown(lost []*Manifest, tenant, object string) bool {
	return slices.ContainsFunc(lost, func(m *Manifest) bool {
		return m.damage != nil && strings.HasPrefix(object, path.Join(FolderOf(tenant), m.folder()))
	})
}

// files are the table, and the files of samples.
func (m *Manifest) files() []Object { return append([]Object{m.Table}, m.Data...) }

// Bytes returns the size of the day's files.
func (m *Manifest) Bytes() (sum int64) {
	for _, o := range m.files() {
		sum += o.Bytes
	}
	return sum
}

// Upload uploads the files of a day that Write has left in dir, and then the manifest. It has to end within the time
// after which compactors delete files that no manifest names: see LongestUpload.
func Upload(ctx context.Context, bkt objstore.Bucket, tenant, dir string, m *Manifest) error {
	for _, o := range m.files() {
		if err := UploadFile(ctx, bkt, tenant, dir, o); err != nil {
			return err
		}
	}
	return m.Publish(ctx, bkt, tenant)
}

// LongestUpload is how long it may take from the upload of a file to that of its manifest.
const LongestUpload = time.Hour

// UploadFile uploads one file that Write has left in dir.
func UploadFile(ctx context.Context, bkt objstore.Bucket, tenant, dir string, o Object) error {
	name := path.Join(FolderOf(tenant), o.Name)
	if err := bucket.UploadFile(ctx, bkt, filepath.Join(dir, path.Base(o.Name)), name); err != nil {
		return err
	}
	attributes, err := bkt.Attributes(ctx, name)
	if err == nil && attributes.Size != o.Bytes {
		err = fmt.Errorf("it has %d bytes, not %d", attributes.Size, o.Bytes)
	}
	if err != nil {
		return fmt.Errorf("look at %s after its upload: %w", name, err)
	}
	return nil
}

// Publish uploads the manifest, after all of its files were uploaded: from now on readers know of them.
func (m *Manifest) Publish(ctx context.Context, bkt objstore.Bucket, tenant string) error {
	document, err := json.MarshalIndent(m, "", "\t")
	if err != nil {
		return err
	}
	folder, name := manifests, m.folder()
	if l, ok := levels.Of(m.Window); ok {
		folder, name = summaries, name+"-"+l.Name
	}
	if len(m.Days) > 0 {
		name += monthMark
	}
	m.object = path.Join(FolderOf(tenant), folder, name+ending(document))
	if err := bkt.Upload(ctx, m.object, bytes.NewReader(document)); err != nil {
		return fmt.Errorf("upload %s: %w", m.object, err)
	}
	return nil
}

// ending is that of a manifest's name, by which readers know that it is as it was written: a metric that is missing in
// it would be missing in answers.
func ending(document []byte) string {
	hash := sha256.Sum256(document)
	return "-" + hex.EncodeToString(hash[:8]) + ".json"
}

// mostReads is how many manifests are read at one time. A year has some 750.
const mostReads = 64

// List returns the tenant's manifests, sorted by time. Those in known are not read again. It also returns what it could
// read before an error. The error is a corrupt one only if all other manifests were read. Damaged manifests are in the
// list, and who reads their days gets an error.
func List(
	ctx context.Context, bkt objstore.BucketReader, tenant string, known []*Manifest,
) (all []*Manifest, err error) {
	return listAround(ctx, bkt, tenant, manifests, known, Span{math.MinInt64, math.MaxInt64})
}

// ListLevels is List for the manifests of levels. Of a month it returns each day.
func ListLevels(
	ctx context.Context, bkt objstore.BucketReader, tenant string, known []*Manifest,
) (all []*Manifest, err error) {
	return listAround(ctx, bkt, tenant, summaries, known, Span{math.MinInt64, math.MaxInt64})
}

// listAround is List for the manifests of a folder that have something of a time. There may be others in the list.
func listAround(
	ctx context.Context, bkt objstore.BucketReader, tenant, folder string, known []*Manifest, of Span,
) (all []*Manifest, err error) {
	for range 5 {
		if all, err = list(ctx, bkt, path.Join(FolderOf(tenant), folder), known, of); !errors.Is(err, errGone) {
			break
		}
		known = all
	}
	if err != nil && series.KindOf(err) != series.Corrupt {
		return all, err
	}
	// These are listed last: who sees what came after a deletion sees that, too.
	deletions, err2 := Deletions(ctx, bkt, tenant)
	if err2 != nil && series.KindOf(err2) != series.Corrupt {
		return all, err2
	}
	return mark(all, deletions), errors.Join(err, err2)
}

// errGone says that a manifest was deleted since it was listed. What replaces it may be younger than that list.
var errGone = errors.New("manifests are deleted while they are listed")

func list(
	ctx context.Context, bkt objstore.BucketReader, folder string, known []*Manifest, of Span,
) ([]*Manifest, error) {
	byName := make(map[string]*Manifest, len(known))
	for _, m := range known {
		byName[m.object] = m.Stored()
	}
	var names []string
	err := bkt.Iter(ctx, folder+"/", func(name string) error {
		if begin, ok := beginOf(name); ok && begin.overlaps(of) {
			names = append(names, name)
		}
		return nil
	})
	if err != nil {
		return known, fmt.Errorf("list %s: %w", folder, err)
	}
	all, corrupt := make([]*Manifest, len(names)), make([]error, len(names))
	var group errgroup.Group // without a context of its own: one that fails stops no other
	group.SetLimit(mostReads)
	for i, name := range names {
		if all[i] = byName[name]; all[i] != nil && all[i].damage == nil {
			continue
		}
		group.Go(func() (err error) {
			all[i], err = read(ctx, bkt, name)
			switch {
			case err == nil:
				return nil
			case bkt.IsObjNotFoundErr(err):
				return fmt.Errorf("%w: %w", errGone, err)
			case series.KindOf(err) == series.Corrupt:
				all[i], corrupt[i] = damaged(name, err), err
				return nil
			default:
				return err
			}
		})
	}
	err = group.Wait()
	var each []*Manifest
	for _, m := range all {
		if m != nil {
			each = append(each, m.EachDay()...)
		}
	}
	slices.SortFunc(each, byBegin)
	return each, cmp.Or(err, errors.Join(corrupt...))
}

func read(ctx context.Context, bkt objstore.BucketReader, name string) (*Manifest, error) {
	r, err := bkt.Get(ctx, name)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	defer r.Close()
	document, err := bucket.ReadBounded(r, bucket.MostDocument)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	if !strings.HasSuffix(name, ending(document)) {
		return nil, series.Errorf(series.Corrupt, "read %s: its %d bytes have another hash", name, len(document))
	}
	m := &Manifest{object: name}
	if err := json.Unmarshal(document, m); err != nil {
		return nil, series.Errorf(series.Corrupt, "parse %s: %w", name, err)
	}
	if m.Version != version || m.From >= m.To {
		return nil, series.Errorf(series.Corrupt, "parse %s: it has version %d and is about %d to %d", name, m.Version, m.From, m.To)
	}
	return m, nil
}

// beginOf returns the day, in UTC, in which the time of a manifest begins, by its name. It is false if nobody made this.
func beginOf(name string) (Span, bool) {
	base := path.Base(name)
	from, err := time.Parse(time.DateOnly, base[:min(len(base), len(time.DateOnly))])
	return Span{from.UnixMilli(), from.AddDate(0, 0, 1).UnixMilli()}, err == nil && strings.HasSuffix(base, ".json")
}

// damaged stands for a manifest that cannot be read.
func damaged(name string, damage error) *Manifest {
	begin, _ := beginOf(name)
	m := &Manifest{From: begin.From, To: begin.To, object: name, damage: damage}
	if path.Base(path.Dir(name)) == summaries {
		m.Window = -1 // which level it is stands in it
	}
	if strings.Contains(path.Base(name), monthMark) {
		m.To = MonthOf(m.From).To
		for from, day := m.From, begin.To-begin.From; from < m.To; from += day {
			m.Days = append(m.Days, &Manifest{From: from, To: from + day})
		}
	}
	return m
}
