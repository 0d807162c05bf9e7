// Package bucket opens and probes object storage, classifies read errors, and reads TSDB blocks stored in the Thanos
// layout.
//
// Clients opened by this package upload objects atomically and never return a truncated response as a complete object.
// Their calls fail after a minute without progress, so callers need a timeout only to meet a deadline of their own.
// See FailFast and LimitWait for calls that must not wait that long.
package bucket

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	kitlog "github.com/go-kit/log"
	"github.com/thanos-io/objstore"
	"github.com/thanos-io/objstore/providers/azure"
)

// Client is an open bucket.
//
// A call to an object store passes through probedBucket, which guards conditional writes, listCache, which saves LIST
// requests, the configured prefix, watchedBucket, which fails stalled calls, and remoteBucket, which masks credentials.
// A directory has only a probedBucket and a watchedBucket over a dirBucket.
type Client struct {
	objstore.Bucket
	// LocalDir is the root directory of a filesystem bucket, whose files can be read in place. It is empty otherwise.
	LocalDir string
	// Location identifies the bucket in messages by its type, name and prefix.
	Location string
	// Endpoint is the configured server or storage account, if any.
	Endpoint string

	config  *config // Nil unless the client comes from Open.
	probed  *probedBucket
	watched *watchedBucket
}

// Where tells a user where the bucket is: its directory, or else its Location.
func (c *Client) Where() string { return cmp.Or(c.LocalDir, c.Location) }

// OpenDir opens a local directory as a bucket, creating it if necessary.
func OpenDir(dir string) (*Client, error) {
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return nil, fmt.Errorf("create bucket directory: %w", err)
	}
	abs, err := filepath.Abs(dir)
	if err != nil {
		return nil, fmt.Errorf("resolve bucket directory %s: %w", dir, err)
	}
	info, err := os.Stat(abs)
	if err != nil {
		return nil, fmt.Errorf("stat bucket directory: %w", err)
	}
	return newClient(&dirBucket{dir: abs, opened: info}, abs), nil
}

// Open opens a bucket from a YAML configuration in the Thanos objstore format. It rejects unknown keys. Neither its
// errors nor those of the bucket contain credentials.
func Open(ctx context.Context, data []byte) (*Client, error) {
	cfg, err := parseConfig(data)
	if err != nil {
		return nil, fmt.Errorf("parse bucket configuration: %w", err)
	}
	client, err := openProvider(ctx, cfg, withProgress)
	if err != nil {
		return nil, err
	}
	client.config = cfg
	client.Location = cfg.kind + " " + client.Name()
	// Only Azure has a storage account, which is a subdomain of the endpoint. Either may be empty.
	client.Endpoint = strings.Trim(cfg.public["storage_account"]+"."+cfg.public["endpoint"], ".")
	if client.LocalDir != "" {
		return client, nil // Its directory includes the prefix.
	}
	if cfg.prefix != "" {
		client.Location += "/" + cfg.prefix
		client.watched.prefix = cfg.prefix
		client.probed.Bucket = objstore.NewPrefixedBucket(client.probed.Bucket, cfg.prefix)
	}
	client.probed.Bucket = CacheListings(client.probed.Bucket)
	return client, nil
}

func openProvider(ctx context.Context, cfg *config, wrap func(http.RoundTripper) http.RoundTripper) (*Client, error) {
	var bkt objstore.Bucket
	var err error
	switch cfg.kind {
	case "S3":
		bkt, err = openS3(cfg.provider, wrap)
	case "GCS":
		bkt, err = openGCS(ctx, cfg.provider, wrap)
	case "AZURE":
		bkt, err = azure.NewBucket(kitlog.NewNopLogger(), cfg.provider, "varve", wrap)
	default: // parseConfig accepts no other type than FILESYSTEM.
		return OpenDir(cfg.localDir())
	}
	if err != nil {
		return nil, fmt.Errorf("open %s bucket: %w", cfg.kind, cfg.redact(err))
	}
	return newClient(remoteBucket{Bucket: bkt, Redactor: cfg.redactor}, ""), nil
}

type listing []objstore.IterObjectAttributes

// each calls f for each object, until it returns an error.
func (l listing) each(f func(objstore.IterObjectAttributes) error) error {
	for _, object := range l {
		if err := f(object); err != nil {
			return err
		}
	}
	return nil
}

// listAll returns a whole listing.
func listAll(
	ctx context.Context, bkt objstore.BucketReader, dir string, options []objstore.IterOption,
) (objects listing, err error) {
	collect := func(o objstore.IterObjectAttributes) error {
		objects = append(objects, o)
		return nil
	}
	err = bkt.IterWithAttributes(ctx, dir, collect, options...)
	return objects, err
}
