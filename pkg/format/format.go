// Package format versions the JSON objects that Varve stores or gossips, so that a release can tell an object of a
// newer release from a corrupt one. See docs/reference/compatibility.md.
package format

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"math"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
)

// version is the value of the field "format". An object without that field has version 1.
const version = 1

// ErrNewer marks an object that this release cannot read. It is not corrupt, and must not be deleted or overwritten.
var ErrNewer = errors.New("written by a newer release of Varve")

// Marshal encodes a struct as JSON, and adds the field "format".
func Marshal(v any) ([]byte, error) { return marshal(v, "") }

// MarshalUnique is like Marshal, and also adds a random "nonce". Of several writers that pass equal values to it and
// then to bucket.CreateObject, only one succeeds.
func MarshalUnique(v any) ([]byte, error) { return marshal(v, `,"nonce":"`+rand.Text()+`"`) }

func marshal(v any, moreFields string) ([]byte, error) {
	data, err := json.Marshal(v)
	if err != nil {
		return nil, err
	}
	if data[0] != '{' {
		return nil, fmt.Errorf("%T is not encoded as a JSON object", v)
	}
	out := fmt.Appendf(nil, `{"format":%d%s`, version, moreFields)
	if string(data) != "{}" {
		out = append(out, ',')
	}
	return append(out, data[1:]...), nil
}

// Unmarshal is the inverse of Marshal. An error that does not wrap ErrNewer means that data is corrupt.
func Unmarshal(data []byte, v any) error {
	if err := Check(data); err != nil {
		return err
	}
	return json.Unmarshal(data, v)
}

// Check returns an error that wraps ErrNewer if data has a newer format. It returns nil for corrupt data.
func Check(data []byte) error { return CheckUpTo(data, version) }

// CheckUpTo is like Check for a kind of object that has several formats, of which this release reads up to newest.
func CheckUpTo(data []byte, newest int) error {
	var header struct { // The other fields may have changed their types.
		Format int `json:"format"`
	}
	if json.Unmarshal(data, &header) != nil || header.Format <= newest {
		return nil
	}
	return fmt.Errorf("%w: it has format %d, but this release reads up to format %d; upgrade Varve",
		ErrNewer, header.Format, newest)
}

// WriteObject stores v in the current format. Before it replaces an object that was not read, call CheckObjects.
func WriteObject(ctx context.Context, bkt objstore.Bucket, name string, v any) error {
	data, err := Marshal(v)
	if err != nil {
		return err
	}
	return bucket.WriteObject(ctx, bkt, name, data)
}

// CheckObjects calls Check for those of the objects that exist. Call it before replacing objects that were not read.
func CheckObjects(ctx context.Context, bkt objstore.BucketReader, names ...string) error {
	for _, name := range names {
		data, err := bucket.ReadObject(ctx, bkt, name, math.MaxInt32)
		if err != nil && !bkt.IsObjNotFoundErr(err) {
			return err
		}
		if err := Check(data); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}
