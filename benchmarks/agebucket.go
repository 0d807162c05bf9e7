package main

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path"
	"regexp"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"github.com/varvedb/varve/blocks/block"
)

const historyBucketName = "varve"

// historyBucket is an S3 server that counts the requests of each client. It has the objects of a history, which it
// never changes, and keeps those that are written in memory.
type historyBucket struct {
	*s3mem.Backend
	history *repeatedHistory
	server  *httptest.Server
	fake    http.Handler

	mu       sync.Mutex
	requests map[string]bucketRequests // By access key.
	stall    *stall                    // Nil unless old manifests are held back.
}

// bucketRequests counts what a client has asked of the bucket.
type bucketRequests struct {
	manifestGets int
	otherGets    int // Including HEAD.
	lists        int // One for each page.
	blockWrites  int // Uploads and deletions of commits, manifests and the files of blocks.
	bytes        int64
}

func (r bucketRequests) minus(o bucketRequests) bucketRequests {
	return bucketRequests{
		manifestGets: r.manifestGets - o.manifestGets, otherGets: r.otherGets - o.otherGets, lists: r.lists - o.lists,
		blockWrites: r.blockWrites - o.blockWrites, bytes: r.bytes - o.bytes,
	}
}

// startHistoryBucket starts a server, which the caller must close.
func startHistoryBucket(h *repeatedHistory) (*historyBucket, error) {
	b := &historyBucket{Backend: s3mem.New(), history: h, requests: map[string]bucketRequests{}}
	if err := b.CreateBucket(historyBucketName); err != nil {
		return nil, err
	}
	b.fake = gofakes3.New(b, gofakes3.WithoutVersioning()).Server()
	b.server = httptest.NewServer(b)
	return b, nil
}

// config returns the value of --objstore.config-file for a client.
func (b *historyBucket) config(client string) string {
	return fmt.Sprintf("{type: S3, config: {bucket: %s, endpoint: %q, region: local, insecure: true, "+
		"access_key: %s, secret_key: %s}}", historyBucketName, b.server.Listener.Addr(), client, minioSecretKey)
}

func (b *historyBucket) requestsOf(client string) bucketRequests {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.requests[client]
}

var accessKey = regexp.MustCompile(`Credential=([^/]+)/`)

// ServeHTTP implements http.Handler.
func (b *historyBucket) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	client := accessKey.FindStringSubmatch(r.Header.Get("Authorization"))
	if client == nil {
		http.Error(w, "the request is not signed", http.StatusForbidden)
		return
	}
	object := strings.TrimPrefix(r.URL.Path, "/"+historyBucketName+"/")
	isRead := r.Method == http.MethodGet || r.Method == http.MethodHead
	b.awaitStall(object)
	b.count(client[1], func(n *bucketRequests) {
		switch {
		case r.URL.Query().Has("list-type"):
			n.lists++
		case r.Method == http.MethodGet && block.IsManifest(object):
			n.manifestGets++
		case isRead:
			n.otherGets++
		case strings.HasPrefix(object, block.RootPrefix):
			n.blockWrites++
		}
	})
	w = countingWriter{w, func(size int) { b.count(client[1], func(n *bucketRequests) { n.bytes += int64(size) }) }}

	if !isRead || !b.history.has(object) {
		b.fake.ServeHTTP(w, r)
		return
	}
	data, err := b.history.read(object)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("ETag", `"immutable"`)
	http.ServeContent(w, r, object, present(), bytes.NewReader(data))
}

func (b *historyBucket) count(client string, add func(*bucketRequests)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	n := b.requests[client]
	add(&n)
	b.requests[client] = n
}

type countingWriter struct {
	http.ResponseWriter
	count func(bytes int)
}

func (w countingWriter) Write(p []byte) (int, error) {
	w.count(len(p))
	return w.ResponseWriter.Write(p)
}

// ListBucket implements gofakes3.Backend. Only the names of the objects are real.
func (b *historyBucket) ListBucket(
	name string, prefix *gofakes3.Prefix, page gofakes3.ListBucketPage,
) (*gofakes3.ObjectList, error) {
	all, err := b.Backend.ListBucket(name, nil, gofakes3.ListBucketPage{})
	if err != nil {
		return nil, err
	}
	var written []string
	for _, object := range all.Contents {
		written = append(written, object.Key)
	}
	slices.Sort(written)
	entries := listEntries(b.history.Objects, prefix, page.Marker)
	entries = append(entries, listEntries(written, prefix, page.Marker)...)
	slices.Sort(entries)
	entries = slices.Compact(entries)

	list := gofakes3.NewObjectList()
	if len(entries) > pageSize {
		entries = entries[:pageSize]
		list.IsTruncated = true
		list.NextMarker = entries[pageSize-1]
	}
	for _, entry := range entries {
		if strings.HasSuffix(entry, "/") {
			list.AddPrefix(entry)
		} else {
			list.Add(&gofakes3.Content{Key: entry, LastModified: gofakes3.NewContentTime(present())})
		}
	}
	return list, nil
}

// pageSize is the number of entries in a response of S3.
const pageSize = 1000

// listEntries returns the objects and directories of a listing that follow the entry after, up to one more than a page.
func listEntries(sorted []string, prefix *gofakes3.Prefix, after string) (entries []string) {
	rest := sorted[sort.SearchStrings(sorted, max(prefix.Prefix, after)):]
	for len(rest) > 0 && strings.HasPrefix(rest[0], prefix.Prefix) && len(entries) <= pageSize {
		entry := rest[0]
		covered := 1
		if child, _, isDir := strings.Cut(entry[len(prefix.Prefix):], "/"); isDir && prefix.Delimiter != "" {
			entry = prefix.Prefix + child + "/"
			covered = sort.Search(len(rest), func(i int) bool { return !strings.HasPrefix(rest[i], entry) })
		}
		if entry > after {
			entries = append(entries, entry)
		}
		rest = rest[covered:]
	}
	return entries
}

// stall holds back the requests for the manifests of blocks that start before a day.
type stall struct {
	before   string        // A date.
	reached  chan struct{} // Closed once a request waits.
	released chan struct{}
	reach    func()
	release  func()
}

// stallBefore holds back old manifests until the result is released.
func (b *historyBucket) stallBefore(day time.Time) *stall {
	s := &stall{before: day.Format(time.DateOnly), reached: make(chan struct{}), released: make(chan struct{})}
	s.reach = sync.OnceFunc(func() { close(s.reached) })
	s.release = sync.OnceFunc(func() { close(s.released) })
	b.mu.Lock()
	defer b.mu.Unlock()
	b.stall = s
	return s
}

func (b *historyBucket) awaitStall(object string) {
	b.mu.Lock()
	s := b.stall
	b.mu.Unlock()
	// The name of a manifest starts with its date.
	if s != nil && block.IsManifest(object) && path.Base(object) < s.before {
		s.reach()
		<-s.released
	}
}
