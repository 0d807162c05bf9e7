package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/varvedb/varve/pkg/loop"
)

// These are set by scripts/with-stores.sh, which also deletes the buckets afterward.
const (
	minioEnv       = "VARVE_MINIO"
	minioAccessKey = "test"
	minioSecretKey = "testsecret"
)

// slowS3 is a proxy for MinIO that delays and counts requests.
type slowS3 struct {
	*httptest.Server
	direct *minio.Client

	mu       sync.Mutex
	requests map[string]int // by operation
}

// s3Operations are the HTTP methods of S3, and LIST for a GET request that lists objects.
var s3Operations = []string{"GET", "HEAD", "LIST", "PUT", "POST", "DELETE"}

func (s *slowS3) count(r *http.Request) {
	operation := r.Method
	if r.URL.Query().Has("list-type") {
		operation = "LIST"
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.requests[operation]++
}

func (s *slowS3) requestsByOperation() map[string]int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.requests)
}

func (s *slowS3) resetCounts() {
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.requests)
}

// startSlowS3 starts a proxy for the MinIO server in minioEnv. The caller must close it.
func startSlowS3(latency time.Duration) (*slowS3, error) {
	address := os.Getenv(minioEnv)
	if address == "" {
		return nil, errors.New("this measurement needs MinIO: run the command with scripts/with-stores.sh")
	}
	direct, err := minio.New(address, &minio.Options{Creds: credentials.NewStaticV4(minioAccessKey, minioSecretKey, "")})
	if err != nil {
		return nil, err
	}
	// The proxy keeps the Host header, which is signed. Its error log is discarded, because the stores under test
	// are killed during requests.
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: address})
	proxy.Transport = &http.Transport{MaxIdleConnsPerHost: 1000, DisableCompression: true}
	proxy.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	s := &slowS3{direct: direct, requests: map[string]int{}}
	s.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.count(r)
		if loop.Sleep(r.Context(), latency) == nil {
			proxy.ServeHTTP(w, r)
		}
	}))
	return s, nil
}

func newBucketName() string { return "varve-" + strings.ToLower(rand.Text()) }

func (s *slowS3) makeBucket(ctx context.Context, name string) error {
	return s.direct.MakeBucket(ctx, name, minio.MakeBucketOptions{})
}

// config returns the configuration with which Varve reaches a bucket through the proxy.
func (s *slowS3) config(bucket string) []byte {
	return fmt.Appendf(nil,
		"{type: S3, config: {bucket: %s, endpoint: %q, insecure: true, access_key: %s, secret_key: %s}}",
		bucket, s.Listener.Addr(), minioAccessKey, minioSecretKey)
}

// moveBucket moves the bucket of the Varve store in dir to MinIO. It writes s3Config(dir), which names the proxy.
func (s *slowS3) moveBucket(ctx context.Context, dir string) error {
	name := newBucketName()
	if err := s.makeBucket(ctx, name); err != nil {
		return err
	}
	err := fs.WalkDir(os.DirFS(bucketDir(dir)), ".", func(object string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if e.IsDir() {
			return nil
		}
		_, err = s.direct.FPutObject(ctx, name, object, filepath.Join(bucketDir(dir), object), minio.PutObjectOptions{})
		return err
	})
	if err != nil {
		return err
	}
	return errors.Join(os.WriteFile(s3Config(dir), s.config(name), 0o666), os.RemoveAll(bucketDir(dir)))
}

func s3Config(dir string) string { return filepath.Join(dir, "s3.yaml") }

// removeRangeCaches deletes what the processes of a stopped Varve store in dir have cached of a remote bucket.
func removeRangeCaches(dir string) error {
	return filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.Name() != "range-cache" {
			return err
		}
		if err := os.RemoveAll(path); err != nil {
			return err
		}
		return fs.SkipDir
	})
}
