package main

import (
	"bytes"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/reload"
)

// storeFault is a value of s3Server.reject.
type storeFault = func(*http.Request) (status int, code string)

// unsafeStores are the ways in which a store can lack conditional writes.
var unsafeStores = []struct {
	name  string
	fault func(*s3Server, *http.Request) (int, string)
}{
	{"condition ignored", func(_ *s3Server, r *http.Request) (int, string) {
		r.Header.Del("If-None-Match")
		return 0, ""
	}},
	{"condition tested without a lock", func(s *s3Server, r *http.Request) (int, string) {
		if r.Header.Get("If-None-Match") == "" {
			return 0, ""
		}
		if _, err := s.backend.HeadObject("metrics", strings.TrimPrefix(r.URL.Path, "/metrics/")); err == nil {
			return http.StatusPreconditionFailed, "PreconditionFailed"
		}
		time.Sleep(100 * time.Millisecond) // The gap between the test and the write.
		r.Header.Del("If-None-Match")
		return 0, ""
	}},
	{"condition not implemented", func(_ *s3Server, r *http.Request) (int, string) {
		if r.Header.Get("If-None-Match") == "" {
			return 0, ""
		}
		return http.StatusNotImplemented, "NotImplemented"
	}},
}

const unsafeStoreMessage = "does not support conditional writes"

// newEmptyStore returns a server with an empty bucket, and the flags of a process that uses it.
func newEmptyStore(t *testing.T) (*s3Server, []string) {
	s := newS3Server(t)
	require.NoError(t, s.backend.CreateBucket("metrics"))
	return s, []string{"--storage.path=" + t.TempDir(), "--objstore.config-file=" + s.config}
}

func (s *s3Server) setFault(fault storeFault) { s.reject.Store(&fault) }

// keys returns the names of the objects that contain part.
func (s *s3Server) keys(t *testing.T, part string) (names []string) {
	list, err := s.backend.ListBucket("metrics", nil, gofakes3.ListBucketPage{})
	require.NoError(t, err)
	for _, object := range list.Contents {
		if strings.Contains(object.Key, part) {
			names = append(names, object.Key)
		}
	}
	return names
}

func (s *s3Server) editConfig(t *testing.T, from, to string) {
	config := contentOf(t, s.config)
	require.Contains(t, string(config), from)
	require.NoError(t, os.WriteFile(s.config, bytes.Replace(config, []byte(from), []byte(to), 1), 0o600))
}

func (s *server) requireResponse(t *testing.T, method, path string, wantStatus int, wantText string) {
	t.Helper()
	status, body := s.request(t, method, path, "")
	require.Equal(t, wantStatus, status, body)
	require.Contains(t, body, wantText)
}

func TestFirstStartRefusesUnsafeStore(t *testing.T) {
	t.Parallel()
	for _, c := range unsafeStores {
		t.Run(c.name, func(t *testing.T) {
			s, args := newEmptyStore(t)
			s.setFault(func(r *http.Request) (int, string) { return c.fault(s, r) })
			for range 2 { // A restart does not make it a running installation.
				srv, stop := startServer(t, args...)
				srv.waitReady(t, 503, unsafeStoreMessage)
				require.NotContains(t, srv.ready().Error(), "network")
				stop()
			}
			require.Empty(t, s.keys(t, ""))
		})
	}
}

func TestInstallationOutlivesUnsafeStore(t *testing.T) {
	t.Parallel()
	for _, c := range unsafeStores {
		t.Run(c.name, func(t *testing.T) {
			s, storage := newEmptyStore(t)
			args := append([]string{"--web.enable-admin-api"}, storage...)
			srv, stop := startServer(t, args...)
			srv.waitReady(t, 200, "ready")
			srv.writeSample(t)
			srv.requireResponse(t, http.MethodPost, "/ingester/flush", 200, "flushed")
			srv.requireResponse(t, http.MethodGet, "/metrics", 200, "\nvarve_bucket_commits_stopped 0")
			stop()
			commits := s.keys(t, "/catalog/")

			s.setFault(func(r *http.Request) (int, string) { return c.fault(s, r) })
			srv, stop = startServer(t, args...)
			require.Eventually(t, func() bool {
				_, metrics := srv.request(t, http.MethodGet, "/metrics", "")
				return strings.Contains(metrics, "\nvarve_bucket_commits_stopped 1")
			}, time.Minute, 50*time.Millisecond)
			_, err := execute(t, append([]string{"bucket", "delete-tenant", "--tenant=anonymous"}, storage...)...)
			require.ErrorContains(t, err, unsafeStoreMessage)

			srv.waitReady(t, 200, "ready")
			srv.writeSample(t)
			srv.requireResponse(t, http.MethodPost, "/ingester/flush", 503, unsafeStoreMessage)
			srv.requireResponse(t, http.MethodPost, "/api/v1/admin/tsdb/delete_series?match[]=x", 503, unsafeStoreMessage)
			srv.requireResponse(t, http.MethodGet, "/api/v1/query?query=count_over_time(x[1h])", 200, `"2"]`)
			stop()
			require.Equal(t, commits, s.keys(t, "/catalog/"))

			s.reject.Store(nil)
			srv, _ = startServer(t, args...)
			srv.waitReady(t, 200, "ready")
			srv.requireResponse(t, http.MethodPost, "/ingester/flush", 200, "flushed")
			require.Greater(t, len(s.keys(t, "/catalog/")), len(commits))
		})
	}
}

func TestBucketCheck(t *testing.T) {
	t.Parallel()
	check := func(t *testing.T, args ...string) (string, error) {
		return execute(t, append([]string{"bucket", "check"}, args...)...)
	}
	for _, c := range unsafeStores {
		t.Run(c.name, func(t *testing.T) {
			s, args := newEmptyStore(t)
			s.setFault(func(r *http.Request) (int, string) { return c.fault(s, r) })
			out, err := check(t, args...)
			require.ErrorContains(t, err, unsafeStoreMessage)
			require.Regexp(t, "conditional writes +failed", out)
			require.Empty(t, s.keys(t, ""))
		})
	}
	for _, c := range []struct {
		name, method string
		status       int
		want         string
	}{
		{"no permission to write", http.MethodPut, 403, "credentials and permissions"},
		{"no permission to delete", http.MethodDelete, 403, "delete __varve__/probes/"},
		{"listing not implemented", http.MethodGet, 501, "does not support this request"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s, args := newEmptyStore(t)
			s.setFault(func(r *http.Request) (int, string) {
				if r.Method != c.method {
					return 0, ""
				}
				return c.status, "Refused"
			})
			_, err := check(t, args...)
			require.ErrorContains(t, err, c.want)
		})
	}
	t.Run("bucket of another installation", func(t *testing.T) {
		s, args := newEmptyStore(t)
		srv, stop := startServer(t, args...)
		srv.waitReady(t, 200, "ready")
		stop()
		before := s.keys(t, "")
		dir := filepath.Join(t.TempDir(), "data")
		out, err := check(t, "--storage.path="+dir, "--objstore.config-file="+s.config)
		require.NoError(t, err)
		require.Regexp(t, "conditional writes +ok", out)
		require.Equal(t, before, s.keys(t, ""))
		require.NoDirExists(t, dir)
	})
	t.Run("configured directory is not mounted", func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "mount", "bucket")
		config := writeConfig(t, "{type: FILESYSTEM, config: {directory: "+dir+"}}")
		_, err := check(t, "--storage.path="+t.TempDir(), "--objstore.config-file="+config)
		require.ErrorContains(t, err, dir+" does not exist")
	})
	t.Run("new directory", func(t *testing.T) {
		dir := t.TempDir()
		_, err := check(t, "--storage.path="+filepath.Join(dir, "data"))
		require.NoError(t, err)
		entries, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Empty(t, entries)
	})
}

func TestBucketKeyIsReloaded(t *testing.T) {
	t.Parallel()
	s, args := newEmptyStore(t)
	srv, _ := startServer(t, args...)
	srv.waitReady(t, 200, "ready")
	// The key "foreign" belongs to an account with another, empty bucket of the same name.
	acceptOnly := func(key string) {
		s.setFault(func(r *http.Request) (int, string) {
			switch authorization := r.Header.Get("Authorization"); {
			case strings.Contains(authorization, "Credential="+key+"/"):
				return 0, ""
			case strings.Contains(authorization, "Credential=reader/") && r.Method == http.MethodPut:
				return http.StatusForbidden, "AccessDenied"
			case strings.Contains(authorization, "Credential=reader/"):
				return 0, ""
			case strings.Contains(authorization, "Credential=foreign/"):
				return http.StatusNotFound, "NoSuchKey"
			}
			return http.StatusForbidden, "InvalidAccessKeyId"
		})
	}
	requireUploads := func(t *testing.T) {
		srv.writeSample(t)
		srv.requireResponse(t, http.MethodPost, "/ingester/flush", 200, "flushed")
	}

	acceptOnly("a")
	for _, c := range []struct{ name, from, to, want string }{
		{"invalid file", "secret_key", "secret", "unknown key"},
		{"other prefix", "some/where", "else/where", "prefix has changed"},
		{"key that cannot write", "access_key: a", "access_key: reader", "AccessDenied"},
		{"key of another account", "access_key: a", "access_key: foreign", "does not hold this installation"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s.editConfig(t, c.from, c.to)
			srv.requireResponse(t, http.MethodPost, "/-/reload", 500, c.want)
			requireUploads(t)
			s.editConfig(t, c.to, c.from)
		})
	}

	// A key that is not valid yet takes effect once it is, without another change of the file.
	s.editConfig(t, "access_key: a", "access_key: next")
	srv.requireResponse(t, http.MethodPost, "/-/reload", 500, "InvalidAccessKeyId")
	requireUploads(t)
	acceptOnly("next")
	for range reload.RetryPolls {
		require.NoError(t, srv.reloader.Reload(false))
	}
	requireUploads(t)
	srv.requireResponse(t, http.MethodGet, "/metrics", 200, `varve_config_last_reload_successful{file="bucket"} 1`)
}

func TestStrayFilesAreNotTenants(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for _, parent := range []string{"bucket/__varve__/blocks", "ingester"} {
		require.NoError(t, os.MkdirAll(filepath.Join(dir, parent, ".Trashes", "501"), 0o777))
		for _, name := range []string{".DS_Store", ".Trashes/501/x"} {
			require.NoError(t, os.WriteFile(filepath.Join(dir, parent, name), []byte("junk"), 0o666))
		}
	}
	out, err := execute(t, "bucket", "ls", "--format=json", "--storage.path="+dir)
	require.NoError(t, err)
	require.JSONEq(t, "[]", out)
	_, err = execute(t, "serve", "--read-only", "--web.listen-address=127.0.0.1:0", "--storage.path="+dir)
	require.ErrorContains(t, err, "has nothing under")

	srv, _ := startServer(t, "--storage.path="+dir)
	srv.waitReady(t, 200, "ready")
	require.Empty(t, srv.ingester.Tenants())
}
