package main

import (
	"bytes"
	"fmt"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
)

// serveS3 serves an in-memory copy of dir as an S3 bucket, adding latency to every request. It writes the bucket's
// objstore configuration to configPath.
func serveS3(dir, configPath string, latency time.Duration) (*httptest.Server, error) {
	backend, files := s3mem.New(), os.DirFS(dir)
	if err := backend.CreateBucket("varve"); err != nil {
		return nil, err
	}
	err := fs.WalkDir(files, ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		b, err := fs.ReadFile(files, name)
		if err == nil {
			meta := map[string]string{"Last-Modified": time.Now().UTC().Format(http.TimeFormat)}
			_, err = backend.PutObject("varve", name, meta, bytes.NewReader(b), int64(len(b)), nil)
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("copy %s into a bucket: %w", dir, err)
	}
	s3 := gofakes3.New(backend).Server()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		time.Sleep(latency)
		s3.ServeHTTP(w, r)
	}))
	data := fmt.Appendf(nil, `{type: S3, config: {bucket: varve, endpoint: "%s", access_key: any, secret_key: any,
  region: local, insecure: true, bucket_lookup_type: path}}`, server.Listener.Addr())
	if err := os.WriteFile(configPath, data, 0o666); err != nil {
		server.Close()
		return nil, err
	}
	return server, nil
}
